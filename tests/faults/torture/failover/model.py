"""Values shared by the clients, the runner and the checker of the failover torture.

Clients may run on a released version, so this module must not import other test support.
"""

from __future__ import annotations

from typing import Literal, get_args

import msgspec

DATABASES = ("accounts", "ledger")
COMMIT_LOCK_KEY = 36
"""Advisory lock that every COMMIT and PREPARE takes in shared mode, so a fault can hold them."""
CRASH_EXIT_CODE = 9

SCHEMA = f"""
CREATE TABLE effect (position bigserial PRIMARY KEY, operation text NOT NULL, kind text NOT NULL,
    step text NOT NULL, branches int NOT NULL, name text NOT NULL, token bigint NOT NULL,
    transaction text NOT NULL);
CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock_shared({COMMIT_LOCK_KEY}); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON effect INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION pass_gate();
"""

Kind = Literal["transfer", "single", "payment", "fenced", "saga", "snapshot"]
Outcome = Literal["committed", "aborted", "repeat", "unknown", "unexpected"]


class ClientPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one client process.

    Attributes:
        epoch: The start of the run on the monotonic clock, which all processes share.
        barrier_url: A direct connection to `ledger`, for saga steps behind a barrier.
        skew: Seconds added to the wall clock of the process.
        transfers_only: Run no keys, locks or sagas, which a lossy failover may repeat.
        takes_snapshots: Also read both databases in snapshots.
        has_contention: Also define the sagas of `ContentionWorkload`.
    """

    name: str
    seed: int
    epoch: float
    log: str
    urls: tuple[str, ...]
    barrier_url: str
    skew: float = 0.0
    transfers_only: bool = False
    takes_snapshots: bool = False
    has_contention: bool = False

    @property
    def kinds(self) -> set[Kind]:
        """The kinds of operation that the client runs."""
        if self.transfers_only:
            return {"transfer"}
        return {kind for kind in get_args(Kind) if kind != "snapshot" or self.takes_snapshots}


class Response(msgspec.Struct, frozen=True):
    """The result that a client received. A compensated saga counts as aborted.

    The times are seconds since the start of the run. A snapshot that succeeded counts as committed,
    and has the `totals` of each database: the number and checksum of the rows that both must have.
    """

    operation: str
    kind: Kind
    outcome: Outcome
    name: str = ""
    error: str = ""
    started: float = 0.0
    ended: float = 0.0
    totals: tuple[tuple[int, int], ...] = ()


class Effect(msgspec.Struct, frozen=True):
    """A committed row.

    Attributes:
        step: The saga step that wrote the row, or an empty string.
        branches: The number of databases in which the transaction wrote such a row.
        name: The idempotency key of a payment, or the lock of a fenced write.
        transaction: The global id of a transfer, which the gids of its branches contain.
    """

    database: str
    position: int
    operation: str
    kind: Kind
    step: str = ""
    branches: int = 1
    name: str = ""
    token: int = 0
    transaction: str = ""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The input of the checker.

    Attributes:
        prepared: The gids of the branches that are still prepared.
        stalls: One description for each process that exited or did not resume after a fault.
        has_readers: Whether any client took snapshots.
    """

    responses: tuple[Response, ...] = ()
    effects: tuple[Effect, ...] = ()
    prepared: tuple[str, ...] = ()
    stalls: tuple[str, ...] = ()
    has_readers: bool = False
