"""Snapshot readers: the product's `Snapshotter` on simulated logs and databases.

Readers hold back writers, which changes a history. So only worlds with `Parts.snapshotter` have
them, and every seed keeps its history without them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.errors import LogUnavailable, SnapshotUnavailable, TransactionError
from syncpoint.coordinator.log.base import RecordUnreadable
from syncpoint.coordinator.model import Branch, BranchId, TransactionId, Verdict, Xid
from tests.models.simulation.checkers import COMMITTED, GroundTruth
from tests.models.simulation.invariants import Violation
from tests.models.simulation.process_loop import ProcessLoop

if TYPE_CHECKING:
    from tests.models.simulation.logserver import LogServer
    from tests.models.simulation.processes import Process
    from tests.models.simulation.resources import Resource, Slot
    from tests.models.simulation.world import World

LOCK, PAUSE_FILE, OPTIMISTIC = FREEZES = ("lock", "pause file", "optimistic")
"""How a log freezes: as in PostgreSQL, in SQLite, or in a compare-and-set store."""
FREEZE_SECONDS = 0.5
TIMEOUT = 2.0
READERS_EACH = 2
MAX_THINK_SECONDS = 1.0
MAX_START_DELAY = 0.2

SCENARIOS = (
    *(f"a snapshot shows a whole transaction: {freeze}" for freeze in FREEZES),
    *(f"a freeze turns out invalid: {freeze}" for freeze in FREEZES),
    "a freeze ends while its reader is dead",
    "a freeze ends while its reader is paused",
    "a snapshot is refused",
    "a snapshot lacks a branch that was not listed",
    "a snapshot shows a called service",
    "a snapshot shows a transaction with a last resource",
    "a snapshot shows a transaction whose branch carried the decision",
    "a snapshot succeeds beside a prepared branch",
    "a write waits for a freeze",
    "an old release ignores a pause file",
)


class Freeze:
    """One freeze of a log: its state in the server, and the product's `LogFreeze`."""

    def __init__(self, service: ReadingService, kind: str) -> None:
        self.kind = kind
        self.is_optimistic = kind == OPTIMISTIC
        self.is_contended = False
        self._loop, self._process = service.loop, service.process
        self._log, self._world = service.process.log, service.process.world
        self._waiting: list[Callable[[], None]] = []
        self._version: object = None

    # In the server.

    def begin(self, _: None) -> bool | None:
        freezes = self._world.network.freezes
        if not self.is_optimistic:
            if self._log in freezes or self._world.healed:
                return None
            freezes[self._log] = self
            self._world.at(FREEZE_SECONDS, self._expire)
        self._world.note(f"{self._log}: frozen for {self._process} ({self.kind})")
        self._version = self._read_version()
        return True

    def holds_back(self, writer: Process | None, write: Callable[[], None]) -> bool:
        """Return True if a write must wait, and then run it when the freeze ends."""
        if self.kind == PAUSE_FILE and writer is not None and writer.index == 1:
            self._world.count("an old release ignores a pause file")
            return False
        self._world.count("a write waits for a freeze")
        self._waiting.append(write)
        return True

    def end(self, _: None = None) -> tuple[bool]:
        """Release the writers, and return whether the log stayed frozen as far as it can tell."""
        is_held = self._is_held()
        is_valid = is_held if self.kind == LOCK else self._version == self._read_version()
        if is_held:
            self._world.note(f"{self._log}: released by {self._process}")
            del self._world.network.freezes[self._log]
            for write in self._waiting:
                write()
        return (is_valid,)

    def _is_held(self) -> bool:
        return self._world.network.freezes.get(self._log) is self

    def _expire(self) -> None:
        if self._is_held() and (self._process.paused or not self._process.alive):
            state = "paused" if self._process.alive else "dead"
            self._world.count(f"a freeze ends while its reader is {state}")
        self.end()

    def _read_version(self) -> object:
        records, horizon = self._log.register._records, self._log.horizon
        if self.is_optimistic:
            return horizon, sum(transaction >= horizon for transaction in records)
        return horizon, dict(records)

    # In the reader's process.

    async def ask(self, operation: Callable[[None], Any]) -> Any:
        response = await self._loop.request(self._log, operation)
        if response is None:
            raise LogUnavailable("the log did not answer")
        return response

    def _require_readable(self, transactions: Collection[TransactionId]) -> None:
        if self._log.poisoned.intersection(transactions):
            raise RecordUnreadable("a record is damaged")

    async def read(self, transactions):
        readings = await self.ask(lambda _: {t: self._log.read(t) for t in sorted(transactions)})
        self._require_readable(transactions)
        return readings

    async def unfinished(self):
        records = await self.ask(lambda _: self._log.register.scan(None, 1000).records)
        self._require_readable([record.transaction for record in records])
        return records

    async def resources(self):
        return await self.ask(self._log.resources)

    async def validate(self) -> bool:
        (is_valid,) = await self.ask(self.end)
        if not is_valid:
            self._world.count(f"a freeze turns out invalid: {self.kind}")
        return is_valid


class Connection:
    """The product's `SnapshotReader` on a resource. `view` has the branches that it shows.

    With `needs_commits` the server is like MariaDB, which can stop listing a branch before its
    commit is visible.
    """

    def __init__(self, service: ReadingService, resource: Resource, needs_commits: bool) -> None:
        self.needs_commits = needs_commits
        self.resource = resource
        self.view: set[BranchId] | None = None
        self._service = service
        self._timeline = resource.timeline

    async def _ask(self, operation: Callable[[None], Any], delay: float = 0.0) -> Any:
        response = await self._service.loop.request(self.resource, operation, delay)
        if response is None or self._timeline != self.resource.timeline:
            raise TransactionError(f"the connection to {self.resource.name} is lost")
        return response

    async def list_prepared(self) -> Collection[Xid]:
        return await self._ask(self._list)

    def _list(self, _: None) -> list[Xid]:
        log = self._service.process.log
        slots = (slot for slot in self.resource.prepared.values() if slot.log is log)
        return [slot.branch.xid for slot in slots if not self._is_unlisted(slot)]

    def _is_unlisted(self, slot: Slot) -> bool:
        truth = slot.truth
        is_committing = truth.outcome is Verdict.COMMIT and slot.named_in(truth.decision)
        return self.needs_commits and is_committing and not truth.restored

    async def start(self, commits: Sequence[Branch]) -> Collection[Branch]:
        delay = MAX_START_DELAY * self._service.draw.random() ** 3
        view = self.view = await self._ask(self._take_view, delay)
        slots = self.resource.slots
        missing = [b for b in commits if slots[b.id].writes and b.id not in view]
        if missing:
            self.resource.world.count("a snapshot lacks a branch that was not listed")
        return missing

    def _take_view(self, _: None) -> set[BranchId]:
        self.resource.world.note(f"{self.resource.name}: a view for {self._service.process}")
        return {slot.id for slot in self.resource.slots.values() if slot.state == COMMITTED}

    async def restart(self) -> None:
        self.view = None

    async def close(self) -> None:
        self.view = None


class ReadingService:
    """The readers of one process, which share a `Snapshotter`. It is also their `FreezableLog`."""

    def __init__(self, process: Process) -> None:
        world = self._world = process.world
        self.process = process
        self.loop = ProcessLoop(process)
        self.draw = random.Random(f"readers {world.options.seed} {process}")
        servers = random.Random(f"freezes {world.options.seed}")
        self._kind = servers.choice(FREEZES)
        self._like_mariadb = [each for each in world.resources if servers.random() < 0.25]
        self.loop.enter(self._start)

    def _start(self) -> None:
        self._snapshotter = self._world.parts.snapshotter(self)
        for _ in range(READERS_EACH):
            self.loop.create_task(self._read_repeatedly()).add_done_callback(_raise_failure)

    @asynccontextmanager
    async def freeze(self) -> AsyncIterator[Freeze]:
        freeze = Freeze(self, self._kind)
        try:
            await freeze.ask(freeze.begin)
            yield freeze
        finally:
            self.process.later(0.01, freeze.end)  # its connection closes

    async def _open(self, resource: Resource) -> Connection:
        return Connection(self, resource, resource in self._like_mariadb)

    async def _read_repeatedly(self) -> None:
        resources = self._world.resources
        while True:
            await asyncio.sleep(MAX_THINK_SECONDS * self.draw.random())
            named = self.draw.sample(resources, self.draw.choice((2, len(resources))))
            openers = {resource.name: partial(self._open, resource) for resource in named}
            with suppress(SnapshotUnavailable):
                connections = await self._snapshotter.take(openers, TIMEOUT)
                self._check(list(connections.values()))
                continue
            self._world.count("a snapshot is refused")

    def _check(self, connections: Sequence[Connection]) -> None:
        """Check that the views show each transaction of the log in all databases, or in none."""
        world, log = self._world, self.process.log
        views = {connection.resource: connection.view for connection in connections}
        world.note(f"{self.process} has a snapshot of {[resource.name for resource in views]}")
        if None in views.values():
            raise Violation("I12", f"{self.process} got a connection without a view")
        if any(slot.log is log for resource in views for slot in resource.prepared.values()):
            world.count("a snapshot succeeds beside a prepared branch")
        for truth in world.checker.truths.values():
            if not truth.committed or not _is_covered(truth, log):
                continue
            slots = [s for s in truth.slots if s.accepted and s.writes and s.resource in views]
            shown = [slot for slot in slots if slot.id in views[slot.resource]]
            if shown and shown != slots:
                raise Violation("I12", f"{self.process} sees only {shown} of {slots}")
            if len({slot.resource for slot in shown}) > 1:
                self._count_shown(truth)

    def _count_shown(self, truth: GroundTruth) -> None:
        count = self._world.count
        count(f"a snapshot shows a whole transaction: {self._kind}")
        for slot in truth.slots:
            if slot.called is not None:
                count("a snapshot shows a called service")
            if slot.last:
                count("a snapshot shows a transaction with a last resource")
            if slot.carried:
                count("a snapshot shows a transaction whose branch carried the decision")


def _is_covered(truth: GroundTruth, log: LogServer) -> bool:
    """Return False for other logs, heuristic outcomes, and a last resource's lost answer."""
    may_lack_answer = truth.restored and not truth.lost and truth.answer is not None
    return truth.log is log and not truth.disturbed and not may_lack_answer


def _raise_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.result()


@contextmanager
def readers_running(world: World) -> Iterator[None]:
    """Stop the world's readers after the block. Seed the jitter of their retries meanwhile."""
    if world.parts.snapshotter is None:
        yield
        return
    state = random.getstate()
    random.seed(f"jitter {world.options.seed}")
    try:
        yield
        for freeze in list(world.network.freezes.values()):
            freeze.end()
    finally:
        for service in world.readers:
            service.loop.close()
        random.setstate(state)
