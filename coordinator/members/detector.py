"""Failure detection from successive reads of the member keys in a key-value store.

Nothing depends on another machine's clock or on a lease. A member is presumed dead if its next
write is overdue by its `failure_detection_timeout`, and immediately if its process has exited. If
its connections have closed, it is soon marked as disconnected, and presumed dead somewhat earlier.

Silence is counted only while the store answers this process, and restarts from zero after a
failure. A store that is full or electing a leader silences all members, which says nothing about
their health.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ..errors import ConfigurationError, TransactionError
from ..model import MemberId
from ..runtime.scheduling import bind_clock
from ..stores.base import KeyValueStore
from ..stores.operations import (
    GetResult,
    KeyValue,
    KVOperation,
    KVTransaction,
    KVTransactionResult,
    OperationResult,
)
from .base import Heartbeat, InFlightTransaction, advance_clock
from .keys import (
    KEEPALIVE_SECONDS,
    MemberKeys,
    decode_heartbeat,
    delete_if_unchanged,
    parse_member_id,
)
from .processes import ProcessIdentity, has_pid_exited, identify_process, is_local
from .silent_work import list_releasable

MIN_FAILURE_TIMEOUT = 1.0
"""The minimum `failure_detection_timeout`. After this silence a member loses its duties, though
not its work.
"""
SUSPECT_SECONDS = 0.4
"""The silence after which a watcher checks the connections of a member that is not quiet."""
RECONNECT_SECONDS = 0.45
"""The time in which a live member replaces a closed connection and writes again."""
RECONNECT_SHARE = 1 / 15
"""The same as a share of its `failure_detection_timeout`, if that is longer."""
DISCONNECTED_SHARE = 2 / 3
"""The share of that timeout that a disconnected member lives on, to outlast a proxy restart."""
CONNECTION_CHECK_SECONDS = 0.5
MAX_REMOVED = 100
MAX_LAST_HEARTBEATS = 1000


class _ObservedMember(msgspec.Struct):
    """A member's key as last read, and the time for which it has been unchanged."""

    pair: KeyValue
    heartbeat: Heartbeat
    is_confirmed: bool
    """True if the key was seen to change, which proves that its process was alive."""
    silent_seconds: float = 0.0
    dead_after: float = math.inf
    """The silence that is enough, given other evidence of its death."""
    disconnected_after: float = math.inf
    predates_outage: bool = False
    """True if an outage since its last write explains why its connections are closed."""

    @property
    def timeout(self) -> float:
        """The silence that the member's own heartbeat asks others to tolerate."""
        return max(self.heartbeat.failure_detection_timeout, MIN_FAILURE_TIMEOUT)

    @property
    def expected_silence(self) -> float:
        """The silence that quiet mode adds to the time between two rounds."""
        return max(self.heartbeat.write_interval - KEEPALIVE_SECONDS, 0.0)

    @property
    def overdue_seconds(self) -> float:
        return self.silent_seconds - self.expected_silence

    @property
    def is_dead(self) -> bool:
        return self.overdue_seconds >= self.timeout or self.silent_seconds >= self.dead_after

    @property
    def may_be_disconnected(self) -> bool:
        is_silent = self.expected_silence > 0 or self.silent_seconds >= SUSPECT_SECONDS
        return is_silent and bool(self.heartbeat.connections) and not self.predates_outage

    def note_connections(self, server: str, connections: Collection[str]) -> None:
        """Shorten the wait for this member if none of its connections to `server` is open."""
        # Connections to another server, such as the one before a failover, prove nothing.
        known = {name for name in self.heartbeat.connections if name.startswith(server)}
        if known and known.isdisjoint(connections):
            grace = max(RECONNECT_SECONDS, RECONNECT_SHARE * self.timeout)
            if self.expected_silence:
                grace += KEEPALIVE_SECONDS  # it only notices the loss in its next round
            self.disconnected_after = self.silent_seconds + grace
            self.dead_after = self.silent_seconds + max(grace, DISCONNECTED_SHARE * self.timeout)

    def describe(self) -> Heartbeat:
        """Return its heartbeat, marked if it is disconnected."""
        if self.silent_seconds >= self.disconnected_after:
            return replace(self.heartbeat, is_disconnected=True)
        return self.heartbeat


class FailureDetector:
    """Decides from successive reads of the member keys which members are alive.

    It does no I/O and reads no clock. `own` is the id of this member, which is known to be alive.
    """

    def __init__(self, own: bytes = b"") -> None:
        self._own = parse_member_id(own)
        self._members: dict[MemberId, _ObservedMember] = {}
        self._superseded: list[KeyValue] = []
        self._has_observed = False

    def observe(self, pairs: Iterable[KeyValue], elapsed: float) -> None:
        """Record the current keys, after `elapsed` seconds that count as silence.

        Reads must not overlap, because a lower revision counts as a change too: heartbeats are not
        durable, and their revisions go back after a failover.
        """
        previous = self._members
        self._members = {}
        self._superseded = []
        for pair in pairs:
            member = parse_member_id(pair.key)
            if other := self._members.get(member):  # the response to a move was lost
                if other.pair.modified > pair.modified:
                    self._superseded.append(pair)
                    continue
                self._superseded.append(other.pair)
            observed = previous.get(member)
            if observed is None or observed.pair.modified != pair.modified:
                # A key that was not there before was written since.
                is_confirmed = self._has_observed or member == self._own
                observed = _ObservedMember(pair, decode_heartbeat(pair.value), is_confirmed)
            else:
                observed.silent_seconds += elapsed
            self._members[member] = observed
        self._has_observed = True

    def reset_silence(self) -> None:
        """Reset the silence of all members, after a period in which requests failed."""
        for observed in self._members.values():
            observed.silent_seconds = 0.0
            observed.dead_after = observed.disconnected_after = math.inf
            observed.predates_outage = True

    @property
    def suspects(self) -> list[_ObservedMember]:
        """The other members for whose death there is no evidence so far, except silence."""
        return [
            observed
            for member, observed in self._members.items()
            if member != self._own and observed.dead_after == math.inf
        ]

    @property
    def has_failing_member(self) -> bool:
        """True if a member is clearly overdue or has lost its connections, but is not dead yet."""
        return any(
            observed.overdue_seconds >= MIN_FAILURE_TIMEOUT or observed.dead_after < math.inf
            for observed in self._members.values()
            if not observed.is_dead
        )

    def heartbeats(self, overdue: float = math.inf) -> dict[MemberId, Heartbeat]:
        """Return the live members that are less than `overdue` seconds late, oldest first."""
        by_age = sorted(
            (observed.heartbeat.seniority or observed.pair.created, member, observed)
            for member, observed in self._members.items()
            if not observed.is_dead and observed.overdue_seconds < overdue
        )
        return {member: observed.describe() for _, member, observed in by_age}

    @property
    def live(self) -> list[KeyValue]:
        return [observed.pair for observed in self._members.values() if not observed.is_dead]

    @property
    def dead(self) -> list[KeyValue]:
        """The keys to delete."""
        return self._superseded + [
            observed.pair
            for member, observed in self._members.items()
            if observed.is_dead and member != self._own
        ]

    @property
    def silent(self) -> dict[MemberId, list[InFlightTransaction]]:
        """The work of the members that are presumed dead, as far as it may still hold locks."""
        work = {
            member: list_releasable(observed.heartbeat, has_exited=not observed.dead_after)
            for member, observed in self._members.items()
            if observed.is_dead and member != self._own
        }
        return {member: flights for member, flights in work.items() if flights}

    @property
    def is_settled(self) -> bool:
        """True once every member is either confirmed alive or presumed dead."""
        return all(observed.is_confirmed or observed.is_dead for observed in self._members.values())

    def is_confirmed(self, member: MemberId) -> bool:
        """Return whether a listed member's key was seen to change."""
        return self._members[member].is_confirmed

    @property
    def confirmed(self) -> list[KeyValue]:
        """The keys that were seen to change, and whose heartbeats were therefore fresh."""
        return [observed.pair for observed in self._members.values() if observed.is_confirmed]

    @property
    def longest_timeout(self) -> float:
        """The longest silence that any member asks others to tolerate."""
        return max(
            (observed.timeout for observed in self._members.values()), default=MIN_FAILURE_TIMEOUT
        )


def collect_pairs(results: Iterable[OperationResult]) -> list[KeyValue]:
    """Return the keys that the reads among `results` found."""
    return [pair for result in results if isinstance(result, GetResult) for pair in result.pairs]


class MemberView:
    """The members as one client of the store sees them. Does the I/O for a `FailureDetector`."""

    def __init__(self, store: KeyValueStore, keys: MemberKeys, own: str = "") -> None:
        self.store = store
        self.keys = keys
        self.detector = FailureDetector(own.encode())
        self._connections_read_at = -math.inf
        self._read_at = -math.inf
        self._last_heartbeats: dict[MemberId, tuple[bytes, float]] = {}
        """The last fresh heartbeats and when they were first seen; kept for silent members."""

    @property
    def is_watcher(self) -> bool:
        """True if the view is kept up to date without calls of `watch`."""
        return False

    @property
    def _polls_slowly(self) -> bool:
        """True if frequent reads by `watch` would be needless or costly."""
        return False

    @property
    def is_outdated(self) -> bool:
        """True if members are known to have joined or ended since the last read."""
        return False

    async def request(self, operations: Sequence[KVOperation]) -> KVTransactionResult:
        """Perform operations as one transaction."""
        return await self.store.perform(KVTransaction(then=tuple(operations)))

    def plan_removal(self, pairs: Sequence[KeyValue]) -> list[KVTransaction]:
        """Return as many conditional deletions as fit into the request of a round."""
        count = min(MAX_REMOVED, self.store.limits.operations - 5)
        return [delete_if_unchanged(pair) for pair in pairs[:count]]

    async def watch(self, seconds: float | None) -> dict[MemberId, Heartbeat]:
        """Return the live members; wait up to `seconds` for a write by each unconfirmed one."""
        clock = bind_clock(asyncio.get_running_loop())
        started = clock()
        while True:
            await self._refresh()
            limit = 2 * self.detector.longest_timeout if seconds is None else seconds
            if self.detector.is_settled or clock() - started >= limit:
                return self.detector.heartbeats()
            for _ in range(10 if self._polls_slowly else 1):
                await asyncio.sleep(KEEPALIVE_SECONDS / 5)
                if self.detector.is_settled or clock() - started >= limit:
                    break

    def recall(self, member: MemberId) -> Heartbeat | None:
        """Return a member's last fresh heartbeat, with its clock advanced to the present."""
        if member not in self._last_heartbeats:
            return None
        value, received_at = self._last_heartbeats[member]
        age = asyncio.get_running_loop().time() - received_at
        return advance_clock(decode_heartbeat(value), age)

    def _remember_heartbeats(self, now: float) -> None:
        for pair in self.detector.confirmed:
            member = parse_member_id(pair.key)
            known = self._last_heartbeats.pop(member, None)
            is_same = known is not None and known[0] == pair.value
            self._last_heartbeats[member] = known if known and is_same else (pair.value, now)
        while len(self._last_heartbeats) > MAX_LAST_HEARTBEATS:
            del self._last_heartbeats[next(iter(self._last_heartbeats))]

    async def _refresh(self) -> None:
        result = await self.request(self.keys.plan_read())
        now = asyncio.get_running_loop().time()
        elapsed = min(now - self._read_at, 2 * KEEPALIVE_SECONDS)  # more may have been an outage
        self._read_at = now
        await self._update(collect_pairs(result.results), elapsed)

    async def _update(self, pairs: Sequence[KeyValue], elapsed: float) -> None:
        """Record the result of `MemberKeys.plan_read`, and look for evidence of deaths."""
        now = asyncio.get_running_loop().time()
        self.keys.note_read(pairs, now)
        self.detector.observe(pairs, elapsed)
        self._remember_heartbeats(now)
        observer = identify_process()
        remote = []
        for suspect in self.detector.suspects:
            process = ProcessIdentity(*suspect.heartbeat.origin)
            if is_local(process, observer):  # if it runs, a closed connection only timed out
                if has_pid_exited(process.pid):
                    suspect.dead_after = 0.0
            elif suspect.may_be_disconnected:
                remote.append(suspect)
        if remote and now - self._connections_read_at >= CONNECTION_CHECK_SECONDS:
            self._connections_read_at = now
            with suppress(TransactionError, ConfigurationError):
                server, connections = await self.store.read_connections()
                for suspect in remote:
                    suspect.note_connections(server, connections)
