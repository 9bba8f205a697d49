"""Poll cluster state once on behalf of all clients.

Pages, the API and event streams read the latest poll result, so the load on the databases and the
log does not grow with the number of clients. An expensive poll is followed by a longer delay. While
there are no clients, only the members' counters are sampled.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence, Set
from functools import cached_property
from itertools import islice

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import PUBLISHED_AFTER_SECONDS, now_ms
from syncpoint.coordinator.errors import LogUnavailable, TransactionError, one_line
from syncpoint.coordinator.model import Outcome, Status, TransactionId, id_floor
from syncpoint.coordinator.operating.looking import look
from syncpoint.coordinator.operating.picture import Picture, State, View, find, position_of
from syncpoint.coordinator.operating.sagas import SagaView
from syncpoint.coordinator.runtime.logs import log_event
from syncpoint.coordinator.server.answers import Change, News
from syncpoint.coordinator.server.chronicle import Chronicle
from syncpoint.coordinator.server.history import History
from syncpoint.coordinator.server.sagas import Lookout

logger = logging.getLogger("syncpoint.server")

PAUSE_SECONDS = 0.5
BUSY_SHARE = 0.5
"""Maximum fraction of time that the daemon spends polling."""
WATCHED_SECONDS = 20.0
"""How long polling continues after the last request."""
RESTING_SECONDS = 10.0
"""Interval between counter samples while there are no clients."""
FIRST_LOOK_SECONDS_MOST = 5.0
"""How long a request waits for a fresh poll before it gets the previous result."""
CHANGES_MOST = 100
COMPARED_AT_ONCE = 2_000
ASKED_MOST = 20
"""Maximum number of finished transactions whose outcome is read from the log per poll."""

_OUTCOMES = {Status.COMMITTED: Outcome.COMMITTED, Status.ABORTED: Outcome.ABORTED}


Pair = tuple[View | None, View | None]
"""A transaction's previous and current view; None where it is absent."""


class Sight(msgspec.Struct, frozen=True, dict=True):
    """Cluster state from the latest poll. `number` increases whenever something changes.

    Attributes:
        views: Transactions in id order (oldest first), excluding the `transient` ones.
        in_doubt_counts: For each participant, the in-doubt transactions with an unresolved branch
            there.
        sagas: The number of running sagas per member.
        problem: Why the poll failed, in which case the other fields are from an earlier poll.
    """

    number: int = 0
    at_ms: int = 0
    picture: Picture | None = None
    views: Sequence[View] = ()
    passing: Set[TransactionId] = frozenset()
    counts: Mapping[State, int] = msgspec.field(default_factory=lambda: dict.fromkeys(State, 0))
    left: Counter[str] = msgspec.field(default_factory=Counter)
    parked: Sequence[SagaView] = ()
    sagas: Counter[str] = msgspec.field(default_factory=Counter)
    changes: Sequence[Change] = ()
    changed: int = 0
    problem: str = "the first poll has not completed yet"

    def oldest(self, state: State, limit: int) -> list[View]:
        """Return up to `limit` of the oldest transactions in a state."""
        matching = (view for view in self.views if view.state is state)
        return list(islice(matching, min(limit, self.counts[state])))

    @property
    def oldest_in_doubt(self) -> View | None:
        """The in-doubt transaction with the oldest id."""
        return next(iter(self.oldest(State.IN_DOUBT, 1)), None)

    @cached_property
    def by_participant(self) -> Mapping[str, Sequence[View]]:
        """Transactions indexed by participant, computed once per poll."""
        index: dict[str, list[View]] = {}
        for view in self.views:
            for name in {branch.participant for branch in view.branches}:
                index.setdefault(name, []).append(view)
        return index

    def oldest_left(self, participant: str) -> View | None:
        """Return the oldest in-doubt transaction with an unresolved branch at a participant."""
        if not self.left[participant]:
            return None
        return next((view for view in self.views if participant in view.left_at), None)

    @cached_property
    def event(self) -> bytes:
        """The changes of this poll, encoded as a server-sent event."""
        change_event = News(
            number=self.number,
            at_ms=self.at_ms,
            counts=self.counts,
            changed=self.changed,
            changes=self.changes,
            problem=self.problem,
        )
        return b"id: %d\nevent: changed\ndata: %s\n\n" % (
            self.number,
            msgspec.json.encode(change_event),
        )


class Watcher:
    """A daemon's background poller. It is active while `run` is running."""

    def __init__(self, coordinator: Coordinator) -> None:
        self.sight = Sight()
        self.history = History()
        self.chronicle = Chronicle()
        self._coordinator = coordinator
        self._sagas = Lookout(coordinator)
        self._news = asyncio.Condition()
        self._closing = False
        self._again = asyncio.Event()
        self._wanted = float("-inf")
        """Monotonic time of the last request."""
        self._streams = 0
        self._is_resting = False
        """True while there are no clients, so that `latest` is going stale."""

    async def run(self) -> None:
        """Poll until cancelled. Failures are reported in the poll result's `problem`."""
        root_logger = logging.getLogger("syncpoint")
        root_logger.addHandler(self.chronicle)
        try:
            await self._keep_looking()
        finally:
            root_logger.removeHandler(self.chronicle)

    async def _keep_looking(self) -> None:
        while True:
            started = time.thread_time()
            try:
                result = await self._look()
            except (LogUnavailable, TransactionError) as error:
                result = self._failed(one_line(error))
            except Exception as error:
                message = "the dashboard could not be brought up to date"
                log_event(logger, logging.ERROR, "look-failed", message, exc_info=error)
                result = self._failed(f"{type(error).__name__}: see the log of the daemon")
            async with self._news:
                self.sight, self._is_resting = result, False
                self._news.notify_all()
            self._again.clear()
            cpu_seconds = time.thread_time() - started
            while not await self._is_called(
                max(PAUSE_SECONDS, cpu_seconds / BUSY_SHARE - cpu_seconds)
            ):
                if self._streams or time.monotonic() - self._wanted < WATCHED_SECONDS:
                    break
                self._is_resting = True
                if not await self._is_called(RESTING_SECONDS):
                    await self._note_counts()

    async def _is_called(self, seconds: float) -> bool:
        """Wait up to `seconds`; return True if a new poll was requested."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._again.wait()
        return self._again.is_set()

    async def _note_counts(self) -> None:
        with contextlib.suppress(TransactionError):  # the next poll reports it
            members = await self._coordinator.engine().alive()
            latest_round = self._coordinator.latest_round
            self.history.add(members, len(latest_round.in_doubt) if latest_round else 0, now_ms())

    async def watch(self) -> None:
        """Record client activity and, if polling was idle, wait for a fresh result."""
        self._wanted = time.monotonic()
        if self._is_resting:
            self._again.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_LOOK_SECONDS_MOST), self._news:
                    await self._news.wait_for(lambda: not self._is_resting or self._closing)

    def hurry(self) -> None:
        """Request an immediate poll, because something has changed."""
        self._again.set()

    async def close(self) -> None:
        """End all event streams."""
        async with self._news:
            self._closing = True
            self._news.notify_all()

    async def news(self, keepalive: float) -> AsyncIterator[Sight | None]:
        """Yield the current result, then each change, or None after `keepalive` idle seconds."""
        last_number = -1
        self._streams += 1
        try:
            await self.watch()
            while not self._closing:
                try:
                    async with asyncio.timeout(keepalive), self._news:
                        while self.sight.number == last_number and not self._closing:
                            await self._news.wait()
                except TimeoutError:
                    yield None
                    continue
                if not self._closing:
                    result = self.sight
                    last_number = result.number
                    yield result
        finally:
            self._streams -= 1

    def _failed(self, problem: str) -> Sight:
        previous = self.sight
        if previous.problem == problem:
            return previous
        number = previous.number + 1
        return msgspec.structs.replace(
            previous, number=number, problem=problem, changes=(), changed=0
        )

    async def _look(self) -> Sight:
        previous = self.sight
        snapshot = await look(self._coordinator, former=previous.picture)
        at_ms = now_ms()
        views, transient = _without_passing(snapshot.views, at_ms)
        sagas = self._sagas.standing
        parked = await self._sagas.parked()
        pairs = await _differences(previous.views, views, snapshot.news | previous.passing)
        counts, in_doubt_counts = _counted(previous, pairs)
        self.history.add(snapshot.members, counts[State.IN_DOUBT], at_ms)
        same = (
            not (pairs or previous.problem)
            and sagas == self._sagas.standing
            and _around(previous.picture) == _around(snapshot)
        )
        return Sight(
            number=previous.number + (not same),
            at_ms=at_ms,
            picture=snapshot,
            views=views,
            passing=transient,
            counts=counts,
            left=in_doubt_counts,
            parked=parked,
            sagas=self._sagas.running,
            changes=(await self._note(pairs, at_ms))[-CHANGES_MOST:],
            changed=len(pairs),
            problem="",
        )

    async def _note(self, pairs: Sequence[Pair], at_ms: int) -> list[Change]:
        """Add changes to the timelines and return them for the event streams."""
        ended = [
            old_view.transaction
            for old_view, view in pairs
            if old_view is not None and view is None
        ]
        queried = ended[:ASKED_MOST]
        statuses = await asyncio.gather(
            *(self._coordinator.status(transaction_id) for transaction_id in queried)
        )
        outcomes = {
            transaction_id: _OUTCOMES.get(status)
            for transaction_id, status in zip(queried, statuses, strict=True)
        }
        for transaction in ended:
            self.chronicle.ended(transaction, at_ms, outcomes.get(transaction))
        changes = [Change(transaction_id, State.FINISHED, "ended") for transaction_id in ended]
        for old_view, view in pairs:
            if view is not None:
                self.chronicle.compare(old_view, view, at_ms)
                changes.append(Change(view.transaction, view.state, view.phase))
        return changes


def _without_passing(
    views: Sequence[View], at_ms: int
) -> tuple[Sequence[View], Set[TransactionId]]:
    """Split off transient transactions; only the most recent ones can be transient."""
    first = position_of(views, id_floor(at_ms - int(PUBLISHED_AFTER_SECONDS * 1000)))
    transient = {view.transaction for view in views[first:] if view.is_passing}
    retained = [view for view in views[first:] if view.transaction not in transient]
    return [*views[:first], *retained], transient


async def _differences(
    before: Sequence[View], now: Sequence[View], changed_ids: Set[TransactionId]
) -> list[Pair]:
    """Return the old and new view of each transaction whose state changed, oldest first."""
    changes = []
    for number, transaction in enumerate(sorted(changed_ids), 1):
        if number % COMPARED_AT_ONCE == 0:
            await asyncio.sleep(0)
        old_view, view = find(before, transaction), find(now, transaction)
        if (old_view and old_view.standing) != (view and view.standing):
            changes.append((old_view, view))
    return changes


def _counted(previous: Sight, pairs: Sequence[Pair]) -> tuple[dict[State, int], Counter[str]]:
    """Apply changes to the previous counts by state and by participant."""
    counts, in_doubt_counts = dict(previous.counts), Counter(previous.left)
    for old_view, view in pairs:
        for counted, delta in ((old_view, -1), (view, 1)):
            if counted is not None:
                counts[counted.state] += delta
                in_doubt_counts.update(dict.fromkeys(counted.left_at, delta))
    return counts, in_doubt_counts


def _around(snapshot: Picture | None) -> object:
    """Return the state other than transactions whose change clients must be notified of."""
    if snapshot is None:
        return None
    members = {
        member: (heartbeat.obeys, heartbeat.working if heartbeat.obeys.drains else 0)
        for member, heartbeat in snapshot.members.items()
    }
    return members, dict(snapshot.unreachable), set(snapshot.incidents), snapshot.server_incidents
