"""Planted bugs that the search must find, each with the bounds that expose it.

The simulation's bugs in the state machine, the log and the horizon rules are reused unchanged.
`OTHERS` are bugs in the surrounding code.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec import structs

from syncpoint.coordinator.events import (
    AbortRequested,
    CommitWithDecision,
    Decide,
    Decided,
    Enlisted,
    Event,
    Finished,
    NotRecorded,
    Voted,
)
from syncpoint.coordinator.log.base import DecisionRecord, Recorded
from syncpoint.coordinator.model import ABORT, Branch, VoteKind
from syncpoint.coordinator.protocol import Phase, TransactionStateMachine
from tests.models.exhaustive.bounds import OTHER_LOG, SMALL, Bounds, Parts
from tests.models.exhaustive.delivery import Served
from tests.models.exhaustive.recovery import SweepStage
from tests.models.exhaustive.search import SearchResult, search
from tests.models.exhaustive.state import COMMITTED, PREPARED, Draft, Message, State
from tests.models.exhaustive.transitions import SearchWorld
from tests.models.simulation.bugs import BY_NAME
from tests.models.simulation.planting import mutant, without
from tests.models.simulation.world import REAL

ABORT_RECORDED = Decided(ABORT)


class PlantedBug(NamedTuple):
    """A bug, the rule that it breaks, and the bounds that expose it."""

    name: str
    rule: str
    bounds: Bounds
    parts: Parts = Parts()
    world: type[SearchWorld] = SearchWorld

    def find(self) -> SearchResult:
        return search(self.world(self.bounds, self.parts))


def _shared(name: str, bounds: Bounds) -> PlantedBug:
    bug = BY_NAME[name]
    pure = Parts(*(getattr(bug.parts, part) for part in Parts._fields))
    return PlantedBug(name, bug.rule, bounds, pure)


TWO = SMALL["two branches"]
FEW = TWO._replace(reads=False, faults=0)
CARRIED = SMALL["a decision that is carried"]._replace(reads=False)
FORGETTING = SMALL["forgetting by the rules"]._replace(faults=0, sweep_crashes=0)

SHARED = (
    _shared("commit-before-decision", TWO),
    _shared("refused-is-abort", TWO),
    _shared("deadline-rolls-back", TWO),
    _shared("last-writer-wins", TWO),
    _shared("horizon-falls", TWO),
    _shared("forget-unfinished", TWO),
    _shared("forget-above-horizon", TWO),
    _shared("first-vote-decides", TWO),
    _shared("no-counts-as-reading", TWO),
    _shared("readers-end-early", TWO),
    _shared("tokens-lost", TWO),
    _shared("mark-before-end", TWO),
    _shared("handed-abort-unrecorded", SMALL["votes handed on"]),
    _shared("one-phase-published", SMALL["one phase"]),
    _shared("delegation-beside", SMALL["a last resource"]),
    _shared("answer-unrecorded", SMALL["a last resource"]),
    _shared("commit-all-prepared", SMALL["a called service"]),
    _shared("clear-marks-ignored", FORGETTING),
)


# The core and the rules of the horizon.


def _names_too_little(self: Any) -> list[Any]:
    return [
        structs.replace(
            action,
            decision=structs.replace(action.decision, branches=action.decision.branches[1:]),
        )
        if isinstance(action, Decide)
        else action
        for action in TransactionStateMachine._on_all_voted(self)
    ]


def _ignores_other_writers(self: Any, event: Voted) -> list[Any]:
    if self.awaits_one_phase and event.vote.kind is VoteKind.PREPARED:
        self._store_vote(event)
        return self._start_one_phase(self._one_phase)  # type: ignore[no-any-return]
    return TransactionStateMachine._on_voted(self, event)


def _ignores_publication(self: Any, event: Voted) -> list[Any]:
    if self.awaits_one_phase and event.vote.kind is VoteKind.READ_ONLY:
        self._store_vote(event)
        return self._start_one_phase(self._one_phase)  # type: ignore[no-any-return]
    return TransactionStateMachine._on_voted(self, event)


def _roll_back_immediately(self: Any, event: Event) -> list[Any]:
    return self._roll_back()  # type: ignore[no-any-return]


def _say_nothing(self: Any, event: Event) -> list[Any]:
    return []


def _clear_up_to_the_scan(**seen: Any) -> Any:
    return REAL.clear_mark(**{**seen, "retention_ms": 0, "alive": {}})


def _clear_by_half(**seen: Any) -> Any:
    return REAL.clear_mark(**{**seen, "retention_ms": seen["retention_ms"] // 2})


# The surrounding code.


class _ErrorIsAbort(SearchWorld):
    def miss(self, draft: Draft, mail: Message) -> None:
        if mail.sender < self.originals and isinstance(mail.what, Decide):
            self.feed(draft, mail.sender, ABORT_RECORDED)
        else:
            super().miss(draft, mail)


class _AbsentIsAbort(SearchWorld):
    def recovers(self, draft: Draft, sender: int, transaction: int, seen: list[int]) -> int:
        if self.logs.views[draft.log].records[transaction] is not None:
            return super().recovers(draft, sender, transaction, seen)
        branches = [self.recovered_branch(index) for index in seen]
        core = self.parts.transaction.in_doubt(self.transactions[transaction], branches)
        core.phase = Phase.ABORT_PROPOSED
        number, actions = self.cores.step(self.cores.number(core), ABORT_RECORDED)
        self.send_all(draft, sender, transaction, actions)
        return number


class _QuarantinesUnseen(SearchWorld):
    def is_still_there(self, state: State, index: int) -> bool:
        return True


class _NeverSweeps(SearchWorld):
    def sweep_steps(
        self, state: State, stage: SweepStage, sender: int
    ) -> Iterator[tuple[SweepStage, str, Draft]]:
        return iter(())


class _IgnoresRejection(SearchWorld):
    def quarantine(self, draft: Draft, index: int) -> None:
        """Report nothing."""


class _SeesAllLogs(SearchWorld):
    """A branch of another log is in the same resource, under an id like ours."""

    def recovered_branch(self, index: int) -> Any:
        branch = super().recovered_branch(index)
        xid = structs.replace(branch.xid, log=OTHER_LOG)
        return structs.replace(branch, xid=xid)


class _EnlistsEveryResponse(SearchWorld):
    def enlist_remote(self, draft: Draft, mail: Message, response: Any) -> None:
        core = draft.originals[mail.sender]
        if core >= 0 and self.cores.cores[core].phase is Phase.ACTIVE:
            draft.enlisted_branch = self.index_by_id[response.branch]
            self.feed(
                draft, mail.sender, Enlisted(self.branches[draft.enlisted_branch], response.vote)
            )


class _DerivesNames(SearchWorld):
    """A repeated request prepares under the name of the first."""

    def __init__(self, bounds: Bounds, parts: Parts) -> None:
        super().__init__(bounds, parts)
        local, first, _ = self.branches
        self.branches = (local, first, first)
        self.index_by_id = {local.id: 0, first.id: 1}

    def branch_index(self, draft: Draft, branch: Branch) -> int:
        number = super().branch_index(draft, branch)
        return 2 if number == 1 and draft.branches[2] == PREPARED else number

    def glimpses(self, state: State) -> Iterator[tuple[int, ...]]:
        return (seen for seen in super().glimpses(state) if not {1, 2} <= set(seen))


class _MovesByLease(SearchWorld):
    def settle(self, draft: Draft, mail: Message) -> Served:
        yield draft, Recorded(DecisionRecord(mail.what.former, ABORT), created=True)


class _TimeoutIsRejection(SearchWorld):
    """A timeout is treated as a definite no."""

    def miss(self, draft: Draft, mail: Message) -> None:
        if mail.sender < self.originals and isinstance(mail.what, CommitWithDecision):
            self.feed(draft, mail.sender, NotRecorded())
        else:
            super().miss(draft, mail)


class _CommitsSeparately(SearchWorld):
    """The branch commits in a transaction of its own, before the decision."""

    def carry(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.branch)
        self.end(draft, index, COMMITTED)
        yield from self.decide(draft, mail)


def _mutated(**methods: Any) -> Parts:
    return Parts(transaction=mutant(**methods))


OTHERS = (
    PlantedBug(
        "names-too-little",
        "a commit names every branch that promised",
        TWO,
        _mutated(_on_all_voted=_names_too_little),
    ),
    PlantedBug(
        "recovery-presumes-abort",
        "recovery records abort, and obeys what stands",
        TWO,
        _mutated(rules={(Phase.IN_DOUBT, AbortRequested): _roll_back_immediately}),
    ),
    PlantedBug(
        "disobeys-what-stands",
        "everybody obeys what stands",
        TWO,
        _mutated(rules={(Phase.ABORT_PROPOSED, Decided): _roll_back_immediately}),
    ),
    PlantedBug(
        "never-ends",
        "everything ends",
        FEW,
        _mutated(rules={(Phase.COMMITTING, Finished): _say_nothing}),
    ),
    PlantedBug(
        "a-hole-in-the-table",
        "every event that can happen is legal",
        TWO,
        Parts(transaction=without((Phase.ROLLING_BACK, Voted))),
    ),
    PlantedBug(
        "young-counts-as-clear",
        "a scan is clear only of what can prepare no more",
        FORGETTING,
        Parts(clear_mark=_clear_up_to_the_scan),
    ),
    PlantedBug(
        "clear-by-half",
        "a scan is clear only of what is older than the retention",
        FORGETTING,
        Parts(clear_mark=_clear_by_half),
    ),
    PlantedBug(
        "one-phase-with-writer",
        "one phase only if every other branch is read-only",
        SMALL["a branch that cannot prepare"],
        Parts(transaction=mutant(_on_voted=_ignores_other_writers)),
    ),
    PlantedBug(
        "one-phase-published-while-voting",
        "one phase only if the id is still private after the votes",
        SMALL["a branch that cannot prepare"],
        Parts(transaction=mutant(_on_voted=_ignores_publication)),
    ),
    PlantedBug(
        "error-is-abort",
        "an error of the log is indefinite",
        TWO,
        world=_ErrorIsAbort,
    ),
    PlantedBug(
        "absent-is-abort",
        "nothing recorded is no permission to roll back",
        TWO,
        world=_AbsentIsAbort,
    ),
    PlantedBug(
        "quarantine-unseen",
        "after a refusal the branch is looked at again",
        TWO,
        world=_QuarantinesUnseen,
    ),
    PlantedBug(
        "refusal-ignored",
        "what the log has forgotten is shown to a person",
        FEW,
        world=_IgnoresRejection,
    ),
    PlantedBug("no-sweep", "the sweep is part of the protocol", FEW, world=_NeverSweeps),
    PlantedBug(
        "any-log",
        "a sweep acts only on its own log's branches",
        TWO,
        world=_SeesAllLogs,
    ),
    PlantedBug(
        "every-answer-enlisted",
        "an answer to a request that was given up is dropped",
        SMALL["a called service"],
        world=_EnlistsEveryResponse,
    ),
    PlantedBug(
        "names-derived",
        "a branch id is drawn at random for every attempt, and never derived",
        SMALL["a called service"]._replace(faults=1),
        world=_DerivesNames,
    ),
    PlantedBug(
        "carried-silence-is-no",
        "only the log can tell whether a lost commit has recorded the decision",
        CARRIED,
        world=_TimeoutIsRejection,
    ),
    PlantedBug(
        "commits-beside",
        "the branch in the log's database commits together with the decision",
        CARRIED,
        world=_CommitsSeparately,
    ),
    PlantedBug(
        "key-by-lease",
        "the next attempt waits for a recorded abort",
        SMALL["two attempts under a key"],
        world=_MovesByLease,
    ),
)

PLANTED = (*SHARED, *OTHERS)
