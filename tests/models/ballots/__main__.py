"""Longer runs of what `test_ballots.py` and the conformance suites do: `make ballots`."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Iterable

import tests.integration.conformance.journal_suite_commits
import tests.integration.conformance.log_suite_housekeeping
import tests.integration.conformance.log_suite_keys  # noqa: F401  each adds its checks
from syncpoint.coordinator.log.paxos import PaxosLog
from syncpoint.coordinator.stores.paxos.url import PaxosURL
from tests.integration.conformance.journal_suite import JOURNAL_CHECKS
from tests.integration.conformance.log_suite import CHECKS, LogHarness
from tests.models.ballots.rules import RULES
from tests.models.ballots.world import find_violation, search
from tests.support.servers.paxos import EmbeddedDatabases, Servers, new_log, with_dead_acceptor

KILL_SECONDS = 7.0
CHECK_SECONDS = 60.0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.models.ballots", description=__doc__)
    parser.add_argument(
        "--histories", type=int, default=20_000, help="histories to run with all rules"
    )
    parser.add_argument("--rules", action="store_true", help="search for a new seed for each rule")
    parser.add_argument("--suites", action="store_true", help="on servers that are killed, too")
    arguments = parser.parse_args()
    started = time.monotonic()
    failing_seeds = [seed for seed in range(arguments.histories) if find_violation(seed)]
    seconds = time.monotonic() - started
    print(
        f"{arguments.histories} histories in {seconds:.0f} s; contradictions: "
        f"{failing_seeds or 'none'}"
    )
    if arguments.rules:
        for name in (name for name, rule in RULES.items() if rule.seed is not None):
            print(f"{name:16}{search(range(100_000), name)}", flush=True)
    failures = run_suites() if arguments.suites else 0
    return 1 if failing_seeds or failures else 0


def run_suites() -> int:
    """Run every check with one dead database, then while the databases are killed in turn."""
    with EmbeddedDatabases() as databases:
        servers = databases.each
        dead = asyncio.run(
            check_all("one is dead", [with_dead_acceptor(new_log(servers)) for _ in check_names()])
        )
        return dead + asyncio.run(check_while_killing(servers))


def check_names() -> Iterable[str]:
    return (*CHECKS, *JOURNAL_CHECKS)


async def check_while_killing(servers: Servers) -> int:
    urls = [new_log(servers) for _ in check_names()]
    checking = asyncio.create_task(check_all("they are killed", urls, again=True))
    turn = 0
    while not checking.done():
        await asyncio.wait({checking}, timeout=KILL_SECONDS)
        victim = servers[turn % len(servers)]
        await asyncio.to_thread(victim.kill)
        await asyncio.wait({checking}, timeout=KILL_SECONDS / 4)
        await asyncio.to_thread(victim.start)
        turn += 1
    print(f"{turn} servers were killed")
    return await checking


async def check_all(label: str, urls: list[str], *, again: bool = False) -> int:
    failures = 0
    for (name, check), url in zip({**CHECKS, **JOURNAL_CHECKS}.items(), urls, strict=True):
        paxos_url = PaxosURL.parse(url)
        if again:
            await _create_log(paxos_url)
        harness = LogHarness(lambda paxos_url=paxos_url: PaxosLog(paxos_url))  # type: ignore[misc]
        try:
            async with asyncio.timeout(CHECK_SECONDS):
                await check(harness)
        except (Exception, BaseExceptionGroup) as error:
            failures += 1
            print(f"{name}: {type(error).__name__}: {error}", flush=True)
        finally:
            await harness.close()
    print(f"while {label}: {len(urls) - failures} of {len(urls)} checks passed", flush=True)
    return failures


async def _create_log(paxos_url: PaxosURL) -> None:
    """Create the log, retrying until all databases respond, as creation requires."""
    while True:
        log = PaxosLog(paxos_url)
        try:
            await log.open()
        except Exception:
            await asyncio.sleep(0.5)
            continue
        await log.close()
        return


if __name__ == "__main__":
    sys.exit(main())
