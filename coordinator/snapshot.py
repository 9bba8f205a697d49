"""Consistent snapshots: views in which each transaction is visible in all databases, or in none.

A branch commits only after its decision is recorded. So while the log accepts no write, and no
prepared branch has a recorded commit, no transaction is partly visible and none can become so:

1. Acquire a connection to every database.
2. Freeze the log.
3. List the prepared branches, and wait for those that `find_obstacle` selects.
4. Start a snapshot in every database.
5. Validate that the log stayed frozen, and release it.

Only step 5 makes a view valid, so safety depends on no clock. The times below protect writers.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from .engine.locator import BranchLocator
from .engine.statistics.stats import CoordinatorStats
from .errors import (
    ConfigurationError,
    CoordinatorClosed,
    SnapshotSourceNotOpen,
    SnapshotUnavailable,
    TransactionError,
)
from .log import base
from .log.base import DecisionRecord, FreezableLog, LogFreeze, ReadResult
from .log.directory import find_shared_names
from .model import Branch, MemberId, Verdict, Xid
from .participant import LastResource, SnapshotReader, SnapshotSource
from .passwords import redacted_repr
from .runtime.loop_thread import run_on_loop, run_or_undo
from .runtime.retry import Backoff
from .runtime.scheduling import stop_tasks
from .transaction.context import (
    SnapshotBlock,
    active_transaction,
    bind_to_generators,
    ensure_no_running_loop,
    ensure_no_snapshot,
    open_snapshots,
    snapshot_block,
    wrong_context_manager,
)
from .transaction.deferred import announce_to_request, check_dependency

if TYPE_CHECKING:
    from .coordinator import Coordinator

COMMIT_WAIT_SECONDS = 0.15
"""How long one attempt waits for decided transactions."""
MAX_ATTEMPT_SECONDS = 2.0
"""An attempt is cancelled after this long. The log has released its writers much earlier."""
MAX_OVERRUNS = 3
"""After this many attempts that outlasted their freeze, a backup checks if it is too far away."""
MAX_ROUND_TRIP_SECONDS = 0.1
"""A backup needs up to five round trips within one freeze."""
ROUND_TRIP_SAMPLES = 10
POLL_SECONDS = 0.001
REST_FACTOR = 5
MAX_REST_FACTOR = 500
"""A process rests this many times as long as its last pause. The factor doubles if it met another
process's pause, and otherwise falls by a quarter, so that many readers leave time to writers.
"""
MAX_REST_SECONDS = 2.5

Readers = dict[str, SnapshotReader]
Openers = Mapping[str, Callable[[], Awaitable[SnapshotReader]]]
FrozenAction = Callable[[LogFreeze, Readers], Awaitable[None]]


class Obstacle(StrEnum):
    """Why a prepared branch prevents a snapshot."""

    COMMITTING = "is committed in the log, but has not finished"
    DELEGATED = "waits for its last resource"
    FORGOTTEN = "is prepared, but older than the log's records, and needs an operator"


def find_obstacle(xid: Xid, reading: ReadResult, optimistic: bool) -> Obstacle | None:
    """Return why a prepared branch could commit without invalidating the freeze, or None."""
    record = reading.record
    if record is None:
        return Obstacle.FORGOTTEN if xid.transaction < reading.horizon else None
    if all(branch.id != xid.branch for branch in record.decision.branches):
        return None
    if record.unresolved:  # its answer is a write, which only an optimistic freeze overlooks
        return Obstacle.DELEGATED if optimistic else None
    return Obstacle.COMMITTING if _is_committed(record) else None


def _is_committed(record: DecisionRecord) -> bool:
    return Verdict.COMMIT in (record.decision.verdict, record.answer)


class _Retry(Exception):
    """The attempt has failed for the given reason, and its readers can be used again."""


@dataclass(eq=False)
class _Request:
    """One call of `Snapshotter.take`. `failure` is the reason why its last attempt failed."""

    openers: Openers
    action: FrozenAction | None
    readers: Readers = field(default_factory=dict)
    pause: _Pause | None = None
    progress: str = ""
    failure: Exception | None = None
    overruns: int = 0
    round_trip: float = 0.0
    """In seconds. It is measured only after `MAX_OVERRUNS`."""


@dataclass(eq=False)
class _Pause:
    """The requests that share one attempt."""

    members: list[_Request] = field(default_factory=list)
    task: asyncio.Task[None] = field(init=False)
    has_begun: bool = False
    progress: str = "it was waiting for its turn after other snapshots"
    """What the attempt is waiting for, in case it times out."""


class Snapshotter:
    """Takes the snapshots of one process, one pause at a time.

    Args:
        log: The open decision log.
        recover: Finishes abandoned transactions. Runs in the background if a commit is overdue.
        stats: Receives the durations of the pauses.
    """

    def __init__(
        self,
        log: FreezableLog,
        recover: Callable[[], Coroutine[Any, Any, object]] | None = None,
        stats: CoordinatorStats | None = None,
    ) -> None:
        self.locator: BranchLocator | None = None
        self._unlocated: set[tuple[str, MemberId]] = set()
        self._log = log
        self._recover = recover
        self._stats = stats or CoordinatorStats()
        self._loop = asyncio.get_running_loop()
        self._joinable: dict[object, _Pause] = {}
        self._turn = asyncio.Lock()
        self._rest_until = self._loop.time()
        self._rest_factor = float(REST_FACTOR)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._recovery: asyncio.Task[object] | None = None
        self._is_closed = False

    async def close(self) -> None:
        """Release the log, and fail the snapshots that are still being taken."""
        self._is_closed = True
        await stop_tasks(self._tasks)

    async def take(
        self, openers: Openers, timeout: float, action: FrozenAction | None = None
    ) -> Readers:
        """Return readers whose snapshots are consistent, by name. The caller closes them.

        `action` runs after step 4 of every attempt. Only its last run is validated.

        Raises:
            SnapshotUnavailable: No attempt that began within `timeout` seconds succeeded, or the
                databases are too far away for an `action`.
        """
        request = _Request(openers, action)
        backoff = Backoff(0.01, 1.0)
        try:
            async with asyncio.timeout(timeout):
                while not await self._try(request):
                    if request.round_trip >= MAX_ROUND_TRIP_SECONDS:
                        raise _too_slow_error(request) from request.failure
                    await backoff.sleep()
        except BaseException as error:
            progress = request.pause.progress if request.pause else request.progress
            if isinstance(error, TimeoutError) and await self._succeeds_late(request):
                return request.readers
            await asyncio.shield(self._abandon(request))
            if isinstance(error, TimeoutError):
                raise SnapshotUnavailable(
                    f"no consistent snapshot of {', '.join(openers)} within {timeout:g} s: "
                    f"{request.failure or progress}"
                ) from request.failure
            raise
        return request.readers

    async def _try(self, request: _Request) -> bool:
        """Make one attempt, together with the requests that arrive before it begins."""
        readers = request.readers
        is_shared = False
        try:
            await gather_all(reader.restart() for reader in readers.values())
            for name in sorted(request.openers.keys() - readers.keys()):
                self._ensure_open()
                request.progress = f"{name} had no free connection, or did not answer"
                readers[name] = await request.openers[name]()
            if request.action is not None and request.overruns >= MAX_OVERRUNS:
                request.round_trip = await self._measure_round_trip(readers)
                if request.round_trip >= MAX_ROUND_TRIP_SECONDS:
                    return False
            # A retry shares only with readers of the same databases, since one may be the cause.
            group = request.action, frozenset(readers if request.failure else ())
            self._ensure_open()
            if (pause := self._joinable.get(group)) is None:
                pause = self._joinable[group] = _Pause()
                pause.task = self._spawn(self._run(pause, group))
            pause.members.append(request)
            request.pause = pause
            await asyncio.wait([pause.task])
            request.pause = None
            self._ensure_open()
            is_shared = len(pause.members) > 1 and request.failure is None
            pause.task.result()
        except _Retry as error:
            request.failure = error
        except (TransactionError, OSError) as error:
            if isinstance(error, ConfigurationError | CoordinatorClosed) and not is_shared:
                raise
            request.failure = error
            request.readers = {}
            await asyncio.shield(close_readers(readers))
        else:
            return True
        return False

    async def _measure_round_trip(self, readers: Readers) -> float:
        """Return the shortest of several samples: load delays some of them, and distance all."""
        samples = []
        for _ in range(ROUND_TRIP_SAMPLES):
            started = self._loop.time()
            await self._list_prepared(list(readers.items()))
            samples.append(self._loop.time() - started)
        return min(samples)

    async def _succeeds_late(self, request: _Request) -> bool:
        """Wait for the attempt that was running at the timeout, and return whether it succeeded.

        Under overload, every request gets its connections just before its timeout. None would
        succeed if these attempts were discarded.
        """
        pause = request.pause
        if pause is None or not pause.has_begun:
            return False
        try:
            await asyncio.wait([pause.task])
        except asyncio.CancelledError:
            await asyncio.shield(self._abandon(request))
            raise
        return not (self._is_closed or pause.task.cancelled() or pause.task.exception())

    async def _abandon(self, request: _Request) -> None:
        """Close a request's readers, once no attempt uses them."""
        if (pause := request.pause) is not None:
            if pause.has_begun:
                await asyncio.wait([pause.task])
            else:
                pause.members.remove(request)
        await close_readers(request.readers)

    async def _run(self, pause: _Pause, group: object) -> None:
        async with self._turn:
            await asyncio.sleep(max(self._rest_until - self._loop.time(), 0))
            del self._joinable[group]
            pause.has_begun = True
            started = self._loop.time()
            if not pause.members:
                return
            try:
                async with asyncio.timeout(MAX_ATTEMPT_SECONDS):
                    await self._attempt(pause)
            except TimeoutError:
                raise TransactionError(pause.progress) from None
            finally:
                now = self._loop.time()
                self._rest_until = now + min(self._rest_factor * (now - started), MAX_REST_SECONDS)

    async def _attempt(self, pause: _Pause) -> None:
        """Run steps 2 to 5, or raise the reason why the views are not valid."""
        # Each reader lists for itself: in a failover, those of one name may reach two servers.
        pairs = [pair for request in pause.members for pair in request.readers.items()]
        by_name = dict(pairs)
        pause.progress = "the log could not be frozen in time"
        if self.locator is not None:
            await self.locator.load_members(self._unlocated)
        async with self._freeze() as freeze:
            started = self._loop.time()
            deadline = started + COMMIT_WAIT_SECONDS
            factor = self._rest_factor * (2 if freeze.is_contended else 0.75)
            self._rest_factor = min(max(factor, REST_FACTOR), MAX_REST_FACTOR)
            try:
                pause.progress = f"the log or a database ({', '.join(by_name)}) answered too slowly"
                prepared = await self._list_prepared(pairs)
                blocking = await self._find_obstacle(freeze, prepared)
                while blocking:
                    (name, xid), obstacle = next(iter(blocking.items()))
                    await self._wait(name, xid, obstacle, deadline)
                    names = {name for name, _ in blocking}
                    # A branch that was prepared since the first listing has no record.
                    prepared = await self._list_prepared([p for p in pairs if p[0] in names])
                    blocking = {key: why for key, why in blocking.items() if key in prepared}
                commits = await self._read_commits(freeze, by_name)
                await gather_all(
                    self._start(name, reader, commits.get(name, ()), deadline)
                    for name, reader in pairs
                )
                for request in pause.members:
                    if request.action is not None:
                        await request.action(freeze, request.readers)
                await self._validate(freeze)
            finally:
                seconds = self._loop.time() - started
                self._stats.snapshot_pauses.add(seconds)
                if seconds >= base.MAX_FREEZE_SECONDS:
                    for request in pause.members:
                        request.overruns += 1

    def _freeze(self) -> AbstractAsyncContextManager[LogFreeze]:
        return self._log.freeze()

    async def _list_prepared(
        self, readers: Sequence[tuple[str, SnapshotReader]]
    ) -> set[tuple[str, Xid]]:
        found = await gather_all(reader.list_prepared() for _, reader in readers)
        return {(name, xid) for (name, _), xids in zip(readers, found, strict=True) for xid in xids}

    async def _find_obstacle(
        self, freeze: LogFreeze, prepared: Collection[tuple[str, Xid]]
    ) -> dict[tuple[str, Xid], Obstacle]:
        """Return the branches to wait for, oldest first, with the names of their databases."""
        readings = await freeze.read({xid.transaction for _, xid in prepared}) if prepared else {}
        return {
            (name, xid): obstacle
            for name, xid in sorted(prepared, key=lambda key: (key[1].transaction, key[0]))
            if (obstacle := find_obstacle(xid, readings[xid.transaction], freeze.is_optimistic))
        }

    async def _read_commits(self, freeze: LogFreeze, readers: Readers) -> dict[str, list[Branch]]:
        """Return the branches that each reader with `needs_commits` must find in its snapshot."""
        names = [name for name, reader in readers.items() if reader.needs_commits]
        if not names:
            return {}
        branches = [
            branch
            for record in await freeze.unfinished()
            if _is_committed(record)
            for branch in record.decision.branches
            if branch.id not in record.ended
        ]
        # Another service may have its own name for the same database.
        registered = await freeze.resources() if branches else ()
        known = {each.name: each.identity for each in registered}
        shared = find_shared_names(registered)
        located = self._locate([branch for branch in branches if branch.participant in shared])
        if self.locator is not None:
            known |= self.locator.identities
        return {
            name: [
                branch
                for branch in branches
                if (located.get(branch) or known.get(branch.participant, branch.participant))
                == known.get(name, name)
            ]
            for name in names
        }

    def _locate(self, branches: Sequence[Branch]) -> dict[Branch, str]:
        """Return the identities of the branches' resources, without reading the frozen log."""
        if self.locator is None:
            return {}
        self._unlocated = {(branch.participant, branch.xid.member) for branch in branches}
        if not self.locator.has_loaded(self._unlocated):
            raise _Retry("new processes kept committing in databases that share a name")
        resources = {branch: self.locator.find_resource(branch) for branch in branches}
        return {branch: resource.identity for branch, resource in resources.items() if resource}

    async def _start(
        self, name: str, reader: SnapshotReader, commits: Sequence[Branch], deadline: float
    ) -> None:
        while missing := await reader.start(commits):
            await self._wait(name, next(iter(missing)).xid, Obstacle.COMMITTING, deadline)
            await reader.restart()

    async def _validate(self, freeze: LogFreeze) -> None:
        if not await freeze.validate():
            raise _Retry(
                "transactions kept committing. This kind of log cannot hold them back, and needs "
                "light traffic: use a PostgreSQL or SQLite log"
                if freeze.is_optimistic
                else "the log did not stay frozen: this process or a database is too slow"
            )

    async def _wait(self, name: str, xid: Xid, obstacle: Obstacle, deadline: float) -> None:
        """Give a branch a moment to finish, or end the attempt and leave it to recovery."""
        if obstacle is not Obstacle.FORGOTTEN and self._loop.time() < deadline:
            return await asyncio.sleep(POLL_SECONDS)
        if self._recover is not None and (self._recovery is None or self._recovery.done()):
            self._recovery = self._spawn(self._recover())
        raise _Retry(
            f"the branch of transaction {xid.transaction} in {name} {obstacle}: see `syncpoint "
            f"show {xid.transaction}`"
        )

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # may have no waiter
        return task

    def _ensure_open(self) -> None:
        if self._is_closed:
            raise CoordinatorClosed("the coordinator was closed while a snapshot was being taken")


def _too_slow_error(request: _Request) -> SnapshotUnavailable:
    return SnapshotUnavailable(
        f"no consistent snapshot of {', '.join(request.openers)}: a round trip takes "
        f"{request.round_trip * 1000:.0f} ms, and several must fit into the "
        f"{base.MAX_FREEZE_SECONDS:g} s for which writers wait. Run this closer to the databases"
    )


async def gather_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Like `asyncio.gather`, but no call is still running when it raises."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    errors = [result for result in results if isinstance(result, BaseException)]
    if errors:
        # `_Retry` comes last, because it promises that all readers are usable.
        raise min(errors, key=lambda error: isinstance(error, _Retry))
    return cast("list[T]", results)


async def close_readers(readers: Readers) -> None:
    """Close the readers, and with them their snapshots."""
    await gather_all(reader.close() for reader in readers.values())


class _Scope:
    """The part of a `snapshot()` block that both APIs have in common."""

    def __init__(
        self, coordinator: Coordinator, participants: Sequence[object], timeout: float
    ) -> None:
        if not participants:
            raise ConfigurationError("snapshot() got no participant: give the databases to read")
        self._sources: dict[str, SnapshotSource] = {}
        for given in participants:
            found = next((each for each in coordinator.participants if each is given), None)
            if found is None:
                raise ConfigurationError(
                    f"snapshot() got {redacted_repr(given)}: give participants of this "
                    "coordinator, as in snapshot(accounts, ledger)"
                )
            name = found.name
            # The commit of a last resource becomes visible without a write to the log.
            if isinstance(found, LastResource) or not isinstance(found, SnapshotSource):
                raise ConfigurationError(
                    f"participant {name!r} is a {type(found).__name__}, which has no snapshots: "
                    "give only PostgreSQL, MySQL or Memory participants"
                )
            self._sources[name] = found
        self._coordinator = coordinator
        self._timeout = timeout

    def _joins_test(self) -> bool:
        """Return True directly in `rolled_back`, whose writes only its own connections can see."""
        ensure_no_snapshot("another snapshot was requested")
        transaction = active_transaction()
        if transaction is not None and (
            transaction.hooks.join_observer is None or transaction.tasks.joined_blocks
        ):
            raise TransactionError(
                "a snapshot was requested inside a transaction, whose writes it would not see: "
                "take it outside, or in a function with propagation='not_supported'"
            )
        return transaction is not None

    async def _take(self, *, blocking: bool) -> Readers:
        engine = self._coordinator._require_engine()
        snapshotter = self._coordinator._snapshotter
        assert snapshotter is not None
        for name in self._sources.keys() - engine.participants.keys():
            reason = self._coordinator.unreachable.get(name)
            missing = engine.participants.left_out.get(name)
            is_required = missing is not None and not missing.is_optional
            error_class = SnapshotSourceNotOpen if is_required else SnapshotUnavailable
            raise error_class(f"participant {name!r} is not open: {reason}")
        self._loop = engine.loop
        openers = {n: partial(s._open_reader, blocking=blocking) for n, s in self._sources.items()}
        return await snapshotter.take(openers, self._timeout)

    def _enter(
        self, stack: ExitStack | AsyncExitStack, readers: Readers, blocking: bool
    ) -> SnapshotBlock:
        """Make the readers current, and run their optional hooks in the caller's context."""
        block = SnapshotBlock({self._sources[n]: reader for n, reader in readers.items()}, blocking)
        block.omitted = [p for p in self._coordinator.participants if p.name not in readers]
        snapshot_block.set(block)
        open_snapshots.add(block)
        stack.callback(_leave, block)
        if blocking:  # a generator that runs an event loop is on the stack of all its tasks
            bind_to_generators(block, stack)
        for reader in readers.values():
            if isinstance(stack, AsyncExitStack) and hasattr(reader, "aleave"):
                stack.push_async_callback(reader.aleave)
            elif blocking and hasattr(reader, "leave"):
                stack.callback(reader.leave)
            if hasattr(reader, "enter"):
                reader.enter()
        return block


def _leave(block: SnapshotBlock) -> None:
    block.is_open = False  # for the tasks that have copied the context
    open_snapshots.discard(block)
    snapshot_block.set(None)


class SnapshotScope(_Scope):
    """The context manager of `coordinator.snapshot()`."""

    async def __aenter__(self) -> None:
        async with AsyncExitStack() as stack:
            if not self._joins_test():
                readers = await self._take(blocking=False)
                stack.push_async_callback(lambda: asyncio.shield(close_readers(readers)))
                self._enter(stack, readers, blocking=False)
            self._stack = stack.pop_all()

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        await self._stack.aclose()

    if not TYPE_CHECKING:
        __enter__ = __exit__ = wrong_context_manager(
            "write `async with coordinator.snapshot(...):`, or `with coordinator.blocking."
            "snapshot(...):` in a synchronous function"
        )


class BlockingSnapshotScope(_Scope):
    """The context manager of `coordinator.blocking.snapshot()`."""

    def __enter__(self) -> None:
        ensure_no_running_loop("coordinator.blocking.snapshot()")
        is_in_dependency = check_dependency(sys._getframe(1), "snapshot")
        with ExitStack() as stack:
            if not self._joins_test():
                run = self._coordinator.blocking.run
                take = partial(self._take, blocking=True)
                readers = run_or_undo(run, take, close_readers)
                stack.callback(self._close, readers)
                block = self._enter(stack, readers, blocking=True)
                if is_in_dependency:
                    announce_to_request(block)
            self._stack = stack.pop_all()

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._stack.close()

    def _close(self, readers: Readers) -> None:
        if self._loop.is_running():  # otherwise the coordinator has closed the participants
            run_on_loop(self._loop, close_readers(readers))

    if not TYPE_CHECKING:
        __aenter__ = __aexit__ = wrong_context_manager(
            "write `with coordinator.blocking.snapshot(...):`, or `async with coordinator."
            "snapshot(...):` on an event loop"
        )
