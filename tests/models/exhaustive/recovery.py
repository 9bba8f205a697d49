"""Recovery in the search: the real purge rules, with any transaction due at any time."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Any, NamedTuple

from syncpoint.coordinator.events import AbortRequested, Event
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import Branch, MemberId, TransactionId, id_floor
from syncpoint.coordinator.protocol import Phase
from tests.models.exhaustive.bounds import (
    ABSENCE_LIMIT_MS,
    IDS,
    OLD_MS,
    RETENTION_MS,
    YOUNG_MS,
    Bounds,
    Parts,
)
from tests.models.exhaustive.delivery import Deliveries
from tests.models.exhaustive.state import (
    ABORTED,
    COMMITTED,
    PREPARED,
    QUARANTINED,
    REPORTED_COMMITTED,
    Draft,
    State,
)
from tests.models.simulation.checkers import Violation

FOUND = AbortRequested("found by recovery")

Label = tuple[Any, ...]


class SweepStage(NamedTuple):
    """The progress of a sweep and its observations.

    `flights` is what the members published when the round started, `missed` the unreachable
    resources, and `clears` the low watermarks of the others.
    """

    kind: str = "idle"
    old: bool = False
    flights: tuple[InFlightTransaction, ...] = ()
    scanned: tuple[str, ...] = ()
    missed: tuple[str, ...] = ()
    seen: tuple[int, ...] = ()
    transaction: int = 0
    core: int = -1
    clears: tuple[tuple[str, TransactionId], ...] = ()
    candidate: TransactionId = TransactionId("")


IDLE = SweepStage()


class Sweeping(Deliveries):
    """The part of the world that runs sweeps."""

    def __init__(self, bounds: Bounds, parts: Parts = Parts()) -> None:  # noqa: B008
        super().__init__(bounds, parts)
        self.resources = tuple(dict.fromkeys(branch.participant for branch in self.branches))
        self.stages = [IDLE]
        self._stage_numbers = {IDLE: 0}
        self.last: Label = ("begins",)
        last = len(self.transactions)
        self.horizons = [id_floor(0), *map(self.horizon_above, range(last))]
        self.everything_forgotten = self.horizons[-1]

    def note(self, *label: Any) -> Label:
        """Store the next event's label, for the trace of a violation during it."""
        self.last = label
        return label

    def stage_number(self, stage: SweepStage) -> int:
        number = self._stage_numbers.setdefault(stage, len(self.stages))
        if number == len(self.stages):
            self.stages.append(stage)
        return number

    def sweep_steps(
        self, state: State, stage: SweepStage, sender: int
    ) -> Iterator[tuple[SweepStage, str, Draft]]:
        self.note("sweeps", sender - self.originals, stage.kind)
        if stage.kind == "idle" and self.bounds.rules:
            flights = tuple(self.flights(state))
            yield SweepStage("scan", state.late, flights=flights), "begins a round", Draft(state)
        elif stage.kind == "idle":
            for seen in self.glimpses(state):
                yield from self._judge(state, stage._replace(seen=seen), sender)
        elif stage.kind == "scan":
            yield from self.scans(state, stage, sender)
        elif stage.kind == "look":
            yield self._look(state, stage)
        elif stage.kind == "swept":
            yield self._publish_clear(state, stage)
        elif stage.kind == "candidate":
            candidate = self._candidate(state, stage)
            yield SweepStage("raise", candidate=candidate), "computes the horizon", Draft(state)
        elif stage.kind == "raise":
            draft = Draft(state)
            to = stage.candidate
            self.change_log(draft, ("raise", to), lambda log: log.raise_horizon(to))
            yield IDLE, "raises the horizon", draft

    def scans(
        self, state: State, stage: SweepStage, sender: int
    ) -> Iterator[tuple[SweepStage, str, Draft]]:
        unscanned = [name for name in self.resources if name not in stage.scanned]
        for resource in unscanned:
            listed = self.listed(state, resource)
            following = stage._replace(
                kind="scan",
                scanned=tuple(sorted((*stage.scanned, resource))),
                seen=tuple(sorted((*stage.seen, *listed))),
            )
            yield following, f"scans {resource}", Draft(state)
            if self.bounds.rules:
                missed = tuple(sorted((*stage.missed, resource)))
                following = following._replace(seen=stage.seen, missed=missed)
                yield following, f"cannot reach {resource}", Draft(state)
        if not unscanned:
            yield from self._judge(state, stage, sender)

    def glimpses(self, state: State) -> Iterator[tuple[int, ...]]:
        """Yield every set of branches that a round's earlier scans may have seen.

        Any branch that is or was prepared may have been seen, and any prepared one missed.
        """
        open_to = [
            index
            for index, at in enumerate(state.branches)
            if at in (PREPARED, COMMITTED, ABORTED) and self.specs[index].can_prepare
        ]
        for size in range(len(open_to) + 1):
            yield from combinations(open_to, size)

    def listed(self, state: State, resource: str) -> list[int]:
        """Return the branches that a scan finds and that do not need an operator."""
        return [
            index
            for index, branch in enumerate(self.branches)
            if state.branches[index] == PREPARED and branch.participant == resource
        ]

    def _judge(
        self, state: State, stage: SweepStage, sender: int
    ) -> Iterator[tuple[SweepStage, str, Draft]]:
        """Treat any case as due: `InDoubtTracker` only determines when recovery is attempted."""
        records = self.logs.views[state.log].records
        clears: tuple[tuple[str, TransactionId], ...] = ()
        if self.bounds.rules:
            clears = self._clears(stage, records)
        due = False
        for transaction, record in enumerate(records):
            seen = [n for n in stage.seen if self.specs[n].transaction == transaction]
            if not seen and (record is None or record.finished):
                continue
            due = True
            draft = Draft(state)
            number = self.recovers(draft, sender, transaction, seen)
            following = SweepStage(
                "drive",
                stage.old,
                seen=tuple(seen),
                transaction=transaction,
                core=number,
                clears=clears,
            )
            yield self.follow(draft, sender, following), "recovers", draft
        if not due and self.bounds.rules:
            yield (
                self.start_housekeeping(state.log, SweepStage(old=stage.old, clears=clears)),
                "rests",
                Draft(state),
            )

    def recovers(self, draft: Draft, sender: int, transaction: int, seen: list[int]) -> int:
        """Create a core for a transaction found by a sweep, and request its abort."""
        branches = [self.recovered_branch(index) for index in seen]
        core = self.parts.transaction.in_doubt(IDS[transaction], branches)
        number, actions = self.cores.step(self.cores.number(core), FOUND)
        self.send_all(draft, sender, transaction, actions)
        return number

    def recovered_branch(self, index: int) -> Branch:
        """Return the branch at `index` as a sweep finds it at its resource."""
        branch = self.branches[index]
        return Branch(branch.xid, branch.participant, b"xid8")

    def handle_sweep_response(self, draft: Draft, sweeper: int, event: Event) -> None:
        stage = self.stages[draft.sweepers[sweeper]]
        core, actions = self.cores.step(stage.core, event)
        sender = self.originals + sweeper
        self.send_all(draft, sender, stage.transaction, actions)
        stage = self.follow(draft, sender, stage._replace(core=core))
        draft.sweepers[sweeper] = self.stage_number(stage)

    def sweep_misses(self, draft: Draft, sweeper: int) -> None:
        """Handle a timeout in a sweep, which continues and retries in a later round."""
        stage = self.stages[draft.sweepers[sweeper]]
        stage = self.follow(draft, self.originals + sweeper, stage)
        draft.sweepers[sweeper] = self.stage_number(stage)

    def follow(self, draft: Draft, sender: int, stage: SweepStage) -> SweepStage:
        """The stage after a step of a sweep's core."""
        if self.waits(draft, sender):
            return stage
        if self.cores.cores[stage.core].phase is Phase.UNKNOWN and stage.seen:
            return stage._replace(kind="look", core=-1)
        return self.start_housekeeping(draft.log, stage)

    def _look(self, state: State, stage: SweepStage) -> tuple[SweepStage, str, Draft]:
        """Recheck each branch after a rejection, and quarantine those still prepared."""
        draft = Draft(state)
        index, rest = stage.seen[0], stage.seen[1:]
        if self.is_still_there(state, index):
            self.quarantine(draft, index)
        following = stage._replace(seen=rest) if rest else self.start_housekeeping(draft.log, stage)
        return following, f"looks at {self.specs[index].name} again", draft

    def is_still_there(self, state: State, index: int) -> bool:
        return state.branches[index] in (PREPARED, QUARANTINED)

    def quarantine(self, draft: Draft, index: int) -> None:
        transaction, name = self.specs[index].transaction, self.specs[index].name
        if draft.branches[index] not in (PREPARED, QUARANTINED):
            raise Violation("I7", f"{name} was quarantined although it had ended before")
        if self.bounds.rules:
            raise Violation("I7", f"{name} was quarantined without need")
        committed = COMMITTED in self.writers(draft, transaction)
        reported_committed = draft.reported[transaction] == REPORTED_COMMITTED
        if self.accepted(draft, index) and (committed or reported_committed):
            raise Violation("I9", f"{name} was forgotten although its transaction committed")
        draft.branches[index] = QUARANTINED

    # Purging by the rules of `coordinator.engine.recovery.rules`.

    def start_housekeeping(self, log: int, stage: SweepStage) -> SweepStage:
        """End a round with housekeeping, unless the rules are off or everything is purged."""
        forgotten = self.logs.registers[log].horizon >= self.everything_forgotten
        if not self.bounds.rules or forgotten:
            return IDLE
        return SweepStage("swept", stage.old, clears=stage.clears)

    def flights(self, state: State) -> Iterator[InFlightTransaction]:
        """Return the transactions that live original coordinators publish as running."""
        for original, core in enumerate(state.originals):
            if core >= 0:
                phase = self.cores.cores[core].phase
                yield InFlightTransaction(IDS[self.bounds.drives[original]], 0.0, phase.value)

    def _alive(
        self, flights: tuple[InFlightTransaction, ...], old: bool
    ) -> dict[MemberId, Heartbeat]:
        heartbeat = Heartbeat(OLD_MS if old else YOUNG_MS, 1, flights)
        return {MemberId("20" * 8): heartbeat}

    def _clears(self, stage: SweepStage, records: Any) -> tuple[tuple[str, TransactionId], ...]:
        known = {record.transaction: record for record in records if record is not None}
        return tuple(
            (
                resource,
                self.parts.clear_mark(
                    started_ms=OLD_MS if stage.old else YOUNG_MS,
                    retention_ms=RETENTION_MS,
                    alive=self._alive(stage.flights, stage.old),
                    seen=[
                        self.recovered_branch(index)
                        for index in stage.seen
                        if self.branches[index].participant == resource
                    ],
                    records=known,
                ),
            )
            for resource in self.resources
            if resource not in stage.missed
        )

    def _publish_clear(self, state: State, stage: SweepStage) -> tuple[SweepStage, str, Draft]:
        draft = Draft(state)
        swept_ms = OLD_MS if stage.old else YOUNG_MS

        def publish(log: Any) -> None:
            for resource, clear in stage.clears:
                log.swept(resource, clear, swept_ms)

        self.change_log(draft, ("swept", stage.clears, swept_ms), publish)
        return SweepStage("candidate", stage.old), "publishes what it saw clear", draft

    def _candidate(self, state: State, stage: SweepStage) -> TransactionId:
        now_ms = OLD_MS if state.late else YOUNG_MS
        candidate: TransactionId = self.parts.horizon_candidate(
            retention_ms=RETENTION_MS,
            absence_limit_ms=ABSENCE_LIMIT_MS,
            now_ms=OLD_MS if stage.old else YOUNG_MS,
            alive=self._alive(tuple(self.flights(state)), state.late),
            newest_seen=id_floor(now_ms),
            resources=self.logs.registers[state.log].resources(),
        )
        return candidate
