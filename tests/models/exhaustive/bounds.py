"""The bounds of a search: its processes, its branches and the number of faults of each kind."""

from __future__ import annotations

from typing import Any, NamedTuple

from syncpoint.coordinator.engine.recovery.rules import horizon_candidate, low_watermark
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import Branch, BranchId, Claim, LogId, MemberId, TransactionId, Xid
from syncpoint.coordinator.protocol import TransactionStateMachine

IDS = (
    TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11"),
    TransactionId("0199f3c2-7a11-7cc2-98a4-6c1c2f5d8a12"),
)
OTHER_ID = TransactionId("0199f3c2-7a0f-7cc2-98a4-6c1c2f5d8a10")
KEY = Claim("key", "order-7")
OUR_LOG, OTHER_LOG = LogId("10" * 8), LogId("30" * 8)

# Times in milliseconds; only their relations matter.
RETENTION_MS = 600_000
CREATED_MS = 0x0199F3C27A10 - 600_000
YOUNG_MS = 0x0199F3C27A10 + RETENTION_MS - 1_000
"""A sweep's clock while the transactions run: ahead of theirs by nearly the retention."""
OLD_MS = YOUNG_MS + 3_600_000
ABSENCE_LIMIT_MS = 1_000_000_000


class BranchSpec(NamedTuple):
    """A branch in the search: its transaction, its resource and its kind.

    `kind` is one of: local; one phase (local, may commit without preparing); carrier (local, in the
    log's database, so that its commit may record the decision); remote (prepared by a called
    service); handed (prepared before its coordinators are involved); last resource. With
    `can_prepare` False, its server has prepared transactions disabled.
    """

    name: str
    kind: str = "local"
    transaction: int = 0
    resource: str = ""
    can_prepare: bool = True

    @property
    def branch(self) -> Branch:
        digits = self.name.encode().hex().rjust(16, "0")[-16:]
        xid = Xid(OUR_LOG, MemberId("20" * 8), IDS[self.transaction], BranchId(digits))
        return Branch(xid, self.resource or self.name)


class Bounds(NamedTuple):
    """The bounds of one search.

    Attributes:
        drives: The transaction that each original coordinator drives.
        faults: How many messages may be lost or duplicated.
        crashes: How often each original coordinator may crash.
        sweep_crashes: How often each sweeper may crash.
        rules: The horizon rises only as the recovery rules allow and no delay exceeds the
            retention, so nothing may be quarantined. Otherwise the horizon rises at any time.
        reads: A branch may turn out to be read-only.
        meddles: A third party knows the id and requests an abort once.
        keyed: The second original coordinator is another caller under the same key.
        claimed: Another transaction has committed under this one's key.
        slow_answers: A response is a separate message, so other events may occur between a
            request's effect and its response.
    """

    specs: tuple[BranchSpec, ...]
    drives: tuple[int, ...] = (0,)
    sweepers: int = 1
    crashes: int = 1
    sweep_crashes: int = 1
    faults: int = 1
    rules: bool = False
    reads: bool = False
    meddles: bool = False
    keyed: bool = False
    claimed: bool = False
    slow_answers: bool = False

    @property
    def transactions(self) -> tuple[TransactionId, ...]:
        return IDS[: 1 + max(spec.transaction for spec in self.specs)]


class Parts(NamedTuple):
    """The real code under test. A planted bug replaces one of the parts."""

    transaction: Any = TransactionStateMachine
    register: Any = LogState
    clear_mark: Any = low_watermark
    horizon_candidate: Any = horizon_candidate


LOCAL = (BranchSpec("A"), BranchSpec("B"))
HANDED = (BranchSpec("A", "handed"), BranchSpec("B", "handed"))
CALLED = (BranchSpec("A"), BranchSpec("r1", "remote"), BranchSpec("r2", "remote"))
LAST = (BranchSpec("A"), BranchSpec("K", "last resource"))
ATTEMPTS = (BranchSpec("A"), BranchSpec("B", transaction=1))
CARRIED = (BranchSpec("A"), BranchSpec("C", "carrier"))
ALONE = (BranchSpec("A", "one phase"),)
UNPREPARED = (BranchSpec("A"), BranchSpec("S", "one phase", can_prepare=False))
UNPREPARED_WITH_LOG = (BranchSpec("A"), BranchSpec("S", "carrier", can_prepare=False))

SMALL: dict[str, Bounds] = {
    "two branches": Bounds(LOCAL, reads=True),
    "forgetting by the rules": Bounds((BranchSpec("A"),), rules=True),
    "one phase": Bounds(ALONE, meddles=True, reads=True),
    "a branch that cannot prepare": Bounds(UNPREPARED, reads=True, meddles=True, sweep_crashes=0),
    "a last resource": Bounds(LAST, faults=0),
    "a decision that is carried": Bounds(CARRIED, reads=True),
    "a key that is held, in the log's database": Bounds(CARRIED, claimed=True, faults=0),
    "votes handed on": Bounds(HANDED, drives=(0, 0), faults=0, sweep_crashes=0),
    "a called service": Bounds(CALLED, faults=0, sweep_crashes=0),
    "two attempts under a key": Bounds(
        ATTEMPTS, drives=(0, 1), keyed=True, faults=0, crashes=0, sweep_crashes=0
    ),
    "a key that is held": Bounds(LOCAL, claimed=True, faults=0),
}
"""The searches of `make test`. The first has one original coordinator, one sweeper, two branches,
one crash of each process, and one lost or duplicated message.
"""

LARGE: dict[str, Bounds] = {
    "two branches, two faults": Bounds(LOCAL, reads=True, faults=2),
    "one phase, two faults": Bounds(ALONE, meddles=True, reads=True, faults=2),
    "a branch that cannot prepare, two faults": Bounds(
        UNPREPARED, reads=True, meddles=True, faults=2
    ),
    "a branch that cannot prepare, two others": Bounds(
        (BranchSpec("B"), *UNPREPARED), reads=True, sweep_crashes=0
    ),
    "a branch that cannot prepare, in the log's database": Bounds(
        UNPREPARED_WITH_LOG, reads=True, meddles=True
    ),
    "a last resource, two faults": Bounds(LAST, faults=2),
    "a decision that is carried, two faults": Bounds(CARRIED, reads=True, faults=2, meddles=True),
    "a key that is held, two faults": Bounds(LOCAL, claimed=True, faults=2),
    "forgetting by the rules, two branches": Bounds(LOCAL, rules=True),
    "votes handed on, a fault": Bounds(HANDED, drives=(0, 0)),
    "a called service, a fault": Bounds(CALLED),
    "two attempts under a key, a fault": Bounds(ATTEMPTS, drives=(0, 1), keyed=True),
    "three branches": Bounds((*LOCAL, BranchSpec("C"))),
    "three coordinators": Bounds(LOCAL, sweepers=2, faults=0),
}
"""The additional searches of `make exhaustive`."""
