"""Membership in a key-value store.

`keys` describes the stored keys, `rounds` the periodic work of a member, and `detector` how a
member is found dead.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress

from msgspec.structs import astuple, replace

from ..errors import ConfigurationError, LogFull, LogUnavailable, ProtocolError
from ..model import MemberId
from ..runtime.scheduling import stop_tasks, system_ms
from ..stores.base import KeyValueStore, opened
from ..stores.operations import (
    Delete,
    Get,
    KVTransaction,
    Put,
)
from .base import Assignment, Heartbeat, check_can_join, drop_disconnected
from .detector import MIN_FAILURE_TIMEOUT, MemberView, collect_pairs
from .duties import WATCH, digest_members
from .keys import (
    MemberKeys,
    parse_member_id,
)
from .processes import HolderRegistration, HolderRegistry, has_exited, identify_process
from .rounds import MemberRounds

HOLDER_ACTIVE_SECONDS = 5.0
"""How long a member writes often after taking a lock, whose waiters need its clock."""
REGISTRATION_REFRESH_SECONDS = 600.0


class KVMembership:
    """`Membership` under the log's key prefix. Bound to the event loop on which it joined.

    In a forked child its methods raise `ConfigurationError`; the parent remains the member.

    Args:
        prefix: The log's key prefix.
        connect: Returns a new client.
        keeps_versions: True if old versions of keys slow the store's reads. It enables quiet mode.
    """

    has_failure_timeout = True

    def __init__(
        self, prefix: str, connect: Callable[[], KeyValueStore], *, keeps_versions: bool = False
    ) -> None:
        self._prefix = prefix
        self._connect = connect
        self._keeps_versions = keeps_versions
        self._waits = f"{prefix}/wait/".encode()
        self._report: bytes | None = None
        """The waits that this member published last, if it ever has."""
        self._process = os.getpid()
        self._origin = astuple(identify_process())
        self._rounds: MemberRounds | None = None
        self._joined_at = 0.0
        self._reported = (0, 0)
        """The digest of the members that were returned last, and how many were disconnected."""
        self._holders = HolderRegistry(prefix)
        self._registration_due: float | None = None
        """When to register as a holder again; None if this member has never taken a lock."""
        self._registering = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._keepalive_task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._prefix}/member/ as {self._member or 'nobody'}>"

    @property
    def _member(self) -> MemberId | None:
        return None if self._rounds is None else self._rounds.member

    def _get_rounds(self, action: str) -> MemberRounds:
        self._check_not_forked()
        if self._rounds is None:
            raise ProtocolError(f"cannot {action} for a member that has not joined")
        return self._rounds

    async def join(self, member: MemberId, heartbeat: Heartbeat) -> None:
        self._check_not_forked()
        check_can_join(member, self._member)
        store = self._connect()
        await store.open()
        self._loop = asyncio.get_running_loop()
        self._rounds = rounds = MemberRounds(
            store, self._prefix, member, keeps_versions=self._keeps_versions
        )
        try:
            with suppress(LogFull):
                await rounds.load_silent_work()
            with suppress(LogFull):  # operators must be able to inspect a full store
                await self.send_heartbeat(heartbeat)
        except BaseException:
            self._rounds = None
            await store.close()
            raise
        self._joined_at = self._loop.time()
        self._keepalive_task = self._loop.create_task(rounds.run())

    async def send_heartbeat(self, heartbeat: Heartbeat) -> None:
        heartbeat = replace(heartbeat, offers=(WATCH, *heartbeat.offers), origin=self._origin)
        await self._get_rounds("send a heartbeat").publish(heartbeat)

    async def next_assignment(self) -> Assignment:
        return await self._get_rounds("hold an election").next_assignment()

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Heartbeat]:
        """Return the live members, after waiting for a sign of life from unconfirmed ones."""
        return await self._report_members(self._remaining_join_wait() if promptly else None)

    async def peek(self) -> Mapping[MemberId, Heartbeat]:
        return await self._report_members(0.0)

    async def _report_members(self, seconds: float | None) -> Mapping[MemberId, Heartbeat]:
        async with self._reading() as view:
            alive = await view.watch(seconds)
        self._reported = _summarize(alive)
        return alive

    @asynccontextmanager
    async def _reading(self) -> AsyncIterator[MemberView]:
        """Yield this member's view, or a temporary one if it has not joined."""
        self._check_not_forked()
        if self._rounds is not None:
            yield self._rounds
            return
        async with opened(self._connect()) as store:
            yield MemberView(store, MemberKeys(self._prefix, keeps_versions=self._keeps_versions))

    async def publish_waits(self, data: bytes) -> None:
        rounds = self._get_rounds("publish waits")
        key = self._waits + rounds.member.encode()
        self._report = data
        await rounds.request([Put(key, data) if data else Delete(key)])

    async def read_waits(self) -> Mapping[MemberId, bytes]:
        async with self._reading() as view:
            result = await view.request([Get(self._waits, self._waits[:-1] + b"0")])
            reports = {parse_member_id(pair.key): pair for pair in collect_pairs(result.results)}
            if self._report and self._member not in reports:  # it was presumed dead
                await self.publish_waits(self._report)
            others = {member for member in reports if member != self._member}
            alive = view.detector.heartbeats()
            if others - alive.keys() or (others and view.is_outdated):
                alive = await view.watch(0.0)
            absent = others - alive.keys()
            if absent:
                with suppress(LogFull):
                    await view.request(view.plan_removal([reports[member] for member in absent]))
            return {member: reports[member].value for member in others - absent}

    def _remaining_join_wait(self) -> float:
        """Return the seconds left until twice the minimum failure timeout after joining."""
        waited = asyncio.get_running_loop().time() - self._joined_at if self._rounds else 0.0
        return max(2 * MIN_FAILURE_TIMEOUT - waited, 0.0)

    async def register_holder(self, seconds: float) -> None:
        self._check_not_forked()
        clock = asyncio.get_running_loop().time
        async with self._registering:
            if (rounds := self._rounds) is None:
                raise LogUnavailable("the coordinator is closed: no lock can be taken")
            self._registration_due = self._registration_due or 0.0
            started = clock()
            local_ms = system_ms()
            rounds.active_until = started + HOLDER_ACTIVE_SECONDS
            if started < self._registration_due:
                return
            # The margin covers the time until the next refresh, and other processes' clock skew.
            expires_ms = local_ms + int((4 * seconds + REGISTRATION_REFRESH_SECONDS) * 1000)
            registration = HolderRegistration(socket.gethostname(), identify_process(), expires_ms)
            await self._holders.register(rounds.store, rounds.member, registration, local_ms)
            self._registration_due = started + REGISTRATION_REFRESH_SECONDS

    async def find_holder(self, member: MemberId) -> Heartbeat | None:
        async with self._reading() as view:
            registration = await self._holders.read(view.store, member)
            if registration is None:  # it has left, or has not registered
                if member not in await view.watch(0.0):
                    return None
                seconds = self._remaining_join_wait() if self._rounds else None
                return (await view.watch(seconds)).get(member)
            if has_exited(registration.process):
                return None
            if not view.is_watcher:
                await view.watch(0.0)
            if heartbeat := view.recall(member):
                return heartbeat
            alive = await view.watch(MIN_FAILURE_TIMEOUT)
            if heartbeat := view.recall(member):
                return heartbeat
            # Its clock is unknown. The slowest one that is known errs in the holder's favor.
            clocks = [alive[name].clock_ms for name in alive if view.recall(name)]
            clock_ms = min([system_ms(), *filter(None, clocks)])
            return Heartbeat(clock_ms, 0, host=registration.host, process=registration.process.pid)

    def has_changes(self) -> bool:
        if (rounds := self._rounds) is None:
            return False
        if not rounds.is_watcher:
            return (rounds.roster.digest, 0) != self._reported
        alive = rounds.detector.heartbeats()
        return _summarize(alive) != self._reported or any(
            rounds.member in other.orders for other in alive.values()
        )

    async def leave(self) -> None:
        rounds = self._rounds
        self._rounds = None
        if rounds is None or self._process != os.getpid():
            return
        if self._loop is None or self._loop.is_closed():
            # the connections ended with the loop, and the other members will time this one out
            return
        try:
            if self._keepalive_task is not None:
                await stop_tasks([self._keepalive_task])
            deletes = rounds.plan_leave()
            if self._registration_due is not None:
                self._registration_due = None
                deletes.append(Delete(self._holders.key(rounds.member)))
            if self._report is not None:
                self._report = None
                deletes.append(Delete(self._waits + rounds.member.encode()))
            # An outage must not delay closing.
            await rounds.store.perform(
                KVTransaction(then=tuple(deletes)), seconds=rounds.usual_timeout
            )
        finally:
            await rounds.store.close()

    def _check_not_forked(self) -> None:
        if self._process != os.getpid():
            raise ConfigurationError(
                f"the members in {self._prefix}/member/ were opened before this process was "
                "forked: open them in the child, after the fork"
            )


def _summarize(alive: Mapping[MemberId, Heartbeat]) -> tuple[int, int]:
    return digest_members(alive), len(alive) - len(drop_disconnected(alive))
