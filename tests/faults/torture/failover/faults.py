"""Faults that lose no acknowledged data. Each heals before it returns a description of itself.

The faults are aimed: they wait for the moment at which they are most harmful, such as a COMMIT
in progress, and go ahead after `AIM_TIMEOUT` if that moment does not come.

- crash-client: a client exits between the two commits of a transaction.
- promote: a primary crashes, and its synchronous standby is promoted.
- cancel-wait: commits that wait for a stopped standby are cancelled or terminated, or their server
  restarts. Then the standby returns.
- promote-cut-off: the same, but the standby is promoted without those commits.
- switch-pooler: a planned switchover, in which pgbouncer keeps its client connections.
- kill-backend, kill-commit: a backend gets SIGKILL, at a random moment or during commits.
- restore-member, restore-leader (paxos): a member is restored from a cold backup.
- skew-clock: a client's clock is off by 20 seconds to 25 hours.
- lossy-switch (separate): at the end, a second log without `failover=lossless` is switched to an
  asynchronous standby that lacks a decision. Clients may stop, and branches may need an operator.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import psycopg

from tests.faults.timing import holds_within_blocking, pace_blocking
from tests.faults.torture.failover.model import COMMIT_LOCK_KEY
from tests.faults.torture.failover.processes import Client, paused
from tests.faults.torture.failover.servers import (
    SERVER_TIMEOUT,
    Member,
    Pair,
    Topology,
)
from tests.support.servers import signals
from tests.support.servers.postgres import query

AIM_TIMEOUT = 5.0
TAKEOVER_SECONDS = 4.0
"""Long enough for another process to recover the transactions of a killed one."""
SKEWS = (-86_400, -20, 20, 3_600, 90_000)
REPLICATION_WAITS = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@dataclass
class Context:
    """The targets of a fault.

    Attributes:
        clients: All clients. Only the last one is killed, except by `restore_leader`.
    """

    topology: Topology
    clients: list[Client]
    draw: random.Random

    @property
    def victim(self) -> Client:
        return self.clients[-1]

    def choose_pair(self) -> tuple[str, Pair]:
        """Choose a replicated server, preferring the one that holds the log."""
        pair = self.draw.choice([*self.topology.pairs, self.topology.pairs[-1]])
        return "accounts" if pair is self.topology.accounts else "the log", pair


def crash_between_commits(client: Client) -> None:
    """End a client, if possible between the two commits of a transaction."""
    client.send("crash")
    holds_within_blocking(lambda: not client.is_running, AIM_TIMEOUT)
    client.kill()


def crash_client(context: Context) -> str:
    crash_between_commits(context.victim)
    context.victim.start()
    return "between two commits"


def promote(context: Context) -> str:
    name, pair = context.choose_pair()
    crash_between_commits(context.victim)
    pair.fail_over(context.topology.pooler)
    context.victim.start()
    return name


def switch_pooler(context: Context) -> str:
    """Switch over as planned. Pooled clients are idle meanwhile and keep their connections."""
    name, pair = context.choose_pair()
    with paused(context.clients[1:]):
        pair.fail_over(context.topology.pooler, shutdown_mode="fast")
    return name


def _interrupt_replication(context: Context, pair: Pair) -> str:
    """Cut off the standby, then make the commits that wait for it visible on the primary."""
    method = context.draw.choice(("cancel", "terminate", "restart"))
    url = pair.primary.url()
    pair.standby.stop("immediate")
    holds_within_blocking(
        lambda: len(query(url, f"SELECT 1 {REPLICATION_WAITS}")) >= 4, AIM_TIMEOUT
    )
    context.victim.kill()
    if method == "restart":
        pair.primary.stop()
        pair.primary.start()
        pace_blocking(TAKEOVER_SECONDS)
        return method
    deadline = time.monotonic() + TAKEOVER_SECONDS
    while time.monotonic() < deadline:
        query(url, f"SELECT pg_{method}_backend(pid) {REPLICATION_WAITS}")
        pace_blocking(context.draw.uniform(0.1, 0.6))
    return method


def cancel_wait(context: Context) -> str:
    name, pair = context.choose_pair()
    method = _interrupt_replication(context, pair)
    pair.connect_standby()
    context.victim.start()
    return f"{name}, waits ended by {method}"


def promote_cut_off(context: Context) -> str:
    name, pair = context.choose_pair()
    method = _interrupt_replication(context, pair)
    pair.fail_over(context.topology.pooler)
    context.victim.start()
    return f"{name}, waits ended by {method}"


def kill_backend(context: Context) -> str:
    """Crash a server of the log, or `accounts`, at a random moment."""
    topology = context.topology
    server = context.draw.choice([*(pair.primary for pair in topology.pairs), *topology.members])
    with psycopg.connect(server.url(), autocommit=True) as connection:
        signals.kill_backend(server, connection.info.backend_pid)
    return server.address


def kill_commit(context: Context) -> str:
    """Crash `ledger` during several commits, and let other transactions reuse their xids."""
    server = context.topology.ledger
    held = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory' AND query ~* 'commit'"
    with psycopg.connect(server.url(), autocommit=True) as lock_holder:
        lock_holder.execute(f"SET lock_timeout = '{AIM_TIMEOUT}s'")
        with suppress(psycopg.errors.LockNotAvailable):
            lock_holder.execute("SELECT pg_advisory_lock(%s)", (COMMIT_LOCK_KEY,))
        holds_within_blocking(
            lambda: len(lock_holder.execute(held).fetchall()) >= 3, AIM_TIMEOUT / 2
        )
        count = len(lock_holder.execute(held).fetchall())
        with paused(context.clients):
            signals.kill_backend(server, lock_holder.info.backend_pid)
            query(server.url(), "BEGIN; SELECT pg_current_xact_id(); COMMIT;" * 50)
    return f"ledger, during {count} commits"


def _find_leader(topology: Topology) -> Member:
    ballot = "SELECT coalesce(max(ballot), -1) FROM syncpoint.acceptor WHERE is_primary"
    return max(topology.members, key=lambda member: query(member.url(), ballot))


def restore_member(context: Context) -> str:
    """Restore a Paxos member from a cold backup while the clients run."""
    member = context.draw.choice([_find_leader(context.topology), *context.topology.members])
    member.back_up()
    pace_blocking(context.draw.uniform(2, 5))
    crash_between_commits(context.victim)
    member.restore()
    context.victim.start()
    return member.address


def restore_leader(context: Context) -> str:
    """Restore the leading Paxos member from a cold backup.

    All clients are down during the backup and the restore, so none elects another leader.
    """
    for client in context.clients:
        client.kill()
    member = _find_leader(context.topology)
    member.back_up()
    count = len(context.victim.responses)
    for client in context.clients:
        client.start()
    holds_within_blocking(lambda: len(context.victim.responses) > count + 20, SERVER_TIMEOUT)
    crash_between_commits(context.victim)
    for client in context.clients:
        client.kill()
    member.restore()
    for client in context.clients:
        client.start()
    return member.address


def skew_clock(context: Context) -> str:
    """Run one client with a wrong clock. It may be refused, but must not harm the others."""
    skew, victim = context.draw.choice(SKEWS), context.victim
    victim.start(skew)
    count = len(victim.responses)
    holds_within_blocking(lambda: len(victim.responses) > count, SERVER_TIMEOUT / 10)
    pace_blocking(context.draw.uniform(3, 8))
    victim.start()
    return f"{skew:+} s"


FAULTS: dict[str, Callable[[Context], str]] = {
    "crash-client": crash_client,
    "promote": promote,
    "promote-cut-off": promote_cut_off,
    "cancel-wait": cancel_wait,
    "switch-pooler": switch_pooler,
    "kill-backend": kill_backend,
    "kill-commit": kill_commit,
    "restore-member": restore_member,
    "restore-leader": restore_leader,
    "skew-clock": skew_clock,
}
