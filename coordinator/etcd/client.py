"""The etcd client, which fails over between the members of a cluster.

A request goes to the member that responded last. After a failure its outcome is unknown and it is
retried on the next member, so **every request must be safe to apply twice**.
"""

from __future__ import annotations

import asyncio
import importlib.util
import os
import random
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, LogFull, LogUnavailable, one_line
from syncpoint.coordinator.etcd.answers import get_answer, header, step_answer, voters_answer
from syncpoint.coordinator.etcd.member import EtcdMember
from syncpoint.coordinator.etcd.place import EtcdPlace
from syncpoint.coordinator.etcd.refusals import DoneBefore, EtcdRefusal, Remedy
from syncpoint.coordinator.etcd.requests import compaction_request, get_request, step_request
from syncpoint.coordinator.etcd.security import tls_context
from syncpoint.coordinator.etcd.status import MemberStatus
from syncpoint.coordinator.extras import to_install
from syncpoint.coordinator.stores.base import (
    ANSWER_SECONDS,
    PAUSE_FIRST,
    PAUSE_MOST,
    Limits,
    StoreRolledBack,
    is_passing,
)
from syncpoint.coordinator.stores.operations import (
    Compare,
    Conditional,
    Found,
    Get,
    Performed,
    Put,
    Relation,
    Target,
)
from syncpoint.coordinator.stores.retrying import check_not_forked

_ATTEMPT_SECONDS = 2.0

_STEP = b"/etcdserverpb.KV/Txn"
_GET = b"/etcdserverpb.KV/Range"
_COMPACT = b"/etcdserverpb.KV/Compact"
_MEMBERS = b"/etcdserverpb.Cluster/MemberList"

_Answer = TypeVar("_Answer")


class Etcd:
    """A `KeyValueStore` in etcd. `request_seconds` is the default timeout of a request."""

    limits = Limits()
    """The limits of a server with default settings."""

    def __init__(self, url: EtcdPlace, *, request_seconds: float | None = None) -> None:
        self.place = url
        self._seconds = ANSWER_SECONDS if request_seconds is None else request_seconds
        self._members: list[EtcdMember] = []
        self._problems: dict[str, str] = {}
        """The error of each endpoint that has failed since the last successful request."""
        self._known: MemberStatus | None = None
        self._process = 0

    async def open(self) -> None:
        """Connect, and verify that transactions under the prefix succeed and are permitted.

        Raises like a request. Unreachable members and an exceeded quota are tolerated.
        """
        if importlib.util.find_spec("h2") is None:
            raise ConfigurationError(f"etcd needs one more package: {to_install('etcd')}")
        await self.close()
        self._known, self._process = None, os.getpid()
        tls = tls_context(self.place)
        self._members = [
            EtcdMember(endpoint, self.place, tls, self._recognise)
            for endpoint in self.place.endpoints
        ]
        random.shuffle(self._members)
        try:
            await self._connect_all()
            with suppress(LogFull):
                await self.perform(_permission(self.place.prefix))
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Close all connections and fail the requests in progress. Idempotent."""
        members, self._members = self._members, []
        if self._process == os.getpid():
            for member in members:
                member.close()
            await asyncio.sleep(0)  # lets cancelled connection attempts finish

    async def perform(
        self, txn: Conditional, *, adds: bool = False, seconds: float | None = None
    ) -> Performed:
        request = step_request(self._counted(txn) if adds else txn)
        result = await self._request(_STEP, request, step_answer, seconds)
        return _inside(result) if adds else result

    async def perform_once(self, txn: Conditional, *, adds: bool = False) -> Performed:
        request = step_request(self._counted(txn) if adds else txn)
        deadline = asyncio.get_running_loop().time() + min(_ATTEMPT_SECONDS, self._seconds)
        result = await self._attempt(_STEP, request, step_answer, deadline)
        return _inside(result) if adds else result

    def _counted(self, txn: Conditional) -> Conditional:
        """Wrap a transaction so that etcd checks it against the quota.

        Before 3.7.1, etcd counts only the puts of the outermost transaction, in either branch. The
        `otherwise` branch added here is never taken; it only signals that data is added.
        """
        return Conditional((), (txn,), (Put(f"{self.place.prefix}/quota".encode(), b""),))

    async def get(self, get: Get, *, seconds: float | None = None) -> Found:
        """Read linearizably: return the state at some time after the call began."""
        return await self._request(_GET, get_request(get), get_answer, seconds)

    async def compact(self, revision: int) -> bool:
        """Compact the history before `revision`, unless it is compacted already or in the future.

        Returns False if only root may compact, as in all versions since 3.4.42, 3.5.28 and 3.6.9.
        """
        try:
            with suppress(DoneBefore):
                await self._request(_COMPACT, compaction_request(revision), header)
        except ConfigurationError as error:
            cause = error.__cause__
            if isinstance(cause, EtcdRefusal) and cause.remedy is Remedy.RIGHT:
                return False
            raise
        return True

    async def has_dropped(self, revision: int) -> bool:
        """Return whether any client has compacted the history at `revision`."""
        try:
            await self.get(Get(f"{self.place.prefix}/".encode(), revision=revision))
        except DoneBefore:
            return True
        return False

    async def status(self) -> tuple[MemberStatus, ...]:
        """Return the status or the failure of each member, in the order of the URL."""
        self._check_open()
        deadline = asyncio.get_running_loop().time() + min(_ATTEMPT_SECONDS, self._seconds)
        members = {member.endpoint: member for member in self._members}
        queries = (_status(members[endpoint], deadline) for endpoint in self.place.endpoints)
        return tuple(await asyncio.gather(*queries))

    async def count_voters(self) -> int:
        """Return the number of voting members, including those that the URL does not list."""
        return await self._request(_MEMBERS, b"", voters_answer)

    async def _request(
        self,
        method: bytes,
        request: bytes,
        decode: Callable[[bytes], _Answer],
        seconds: float | None = None,
    ) -> _Answer:
        """Try the members in turn, with backoff, and return the first valid response."""
        clock = asyncio.get_running_loop().time
        retry_deadline, backoff = (
            clock() + (self._seconds if seconds is None else seconds),
            PAUSE_FIRST,
        )
        while True:
            deadline = min(retry_deadline, clock() + _ATTEMPT_SECONDS)
            try:
                return await self._attempt(method, request, decode, deadline)
            except LogUnavailable as error:
                if not (self._members and is_passing(error)) or clock() + backoff > retry_deadline:
                    raise
            await asyncio.sleep(random.uniform(backoff / 2, backoff))
            backoff = min(backoff * 2, PAUSE_MOST)

    async def _attempt(
        self, method: bytes, request: bytes, decode: Callable[[bytes], _Answer], deadline: float
    ) -> _Answer:
        """Send a request to the preferred member, and demote that member if it fails."""
        self._check_open()
        member, now = self._members[0], asyncio.get_running_loop().time()
        # An unreachable member must not use up the time of the others.
        connect_deadline = now + (deadline - now) / len(self._members)
        try:
            response = await member.call(method, request, deadline, connect_until=connect_deadline)
            result = decode(response)
        except (EtcdRefusal, LogUnavailable, ConfigurationError, ValueError) as error:
            self._pass_over(member)
            if isinstance(error, EtcdRefusal):
                converted = error.as_told(member.endpoint, self.place)
                if not is_passing(converted):
                    raise converted from error
            self._problems[member.endpoint] = one_line(error)
            # A member that is catching up looks restored too, so try the others first.
            if isinstance(error, StoreRolledBack) and len(self._problems) >= len(self._members):
                raise
            summary = "; ".join(
                f"{endpoint}: {problem}" for endpoint, problem in self._problems.items()
            )
            raise LogUnavailable(f"no member of etcd carried out the request: {summary}") from error
        self._problems.clear()
        return result

    def _pass_over(self, member: EtcdMember) -> None:
        """Move a member to the end of the order of preference."""
        if member in self._members:
            self._members.remove(member)
            self._members.append(member)

    def _recognise(self, status: MemberStatus) -> None:
        """Reject a member of another or a restored cluster, which holds different decisions."""
        known = self._known
        if known is None or (known.surplus is None and known.cluster == status.cluster):
            self._known = status
        elif status.cluster != known.cluster:
            raise ConfigurationError(
                f"etcd at {status.endpoint} belongs to cluster {status.cluster:x}, but "
                f"{known.endpoint} to {known.cluster:x}: name members of one cluster; if this one "
                "was recreated, its data is lost"
            )
        elif not status.continues(known.cluster, known.surplus):
            raise StoreRolledBack(
                f"etcd at {status.endpoint} was restored from a snapshot, and lacks everything "
                "written since",
                known,
            )

    async def _connect_all(self) -> None:
        """Connect to all members to detect misconfiguration early.

        A member that does not respond within half an attempt may be down, and is demoted.
        """
        deadline = asyncio.get_running_loop().time() + min(_ATTEMPT_SECONDS, self._seconds) / 2
        members = tuple(self._members)
        connecting = (member.connect(deadline) for member in members)
        outcomes = await asyncio.gather(*connecting, return_exceptions=True)
        for member, outcome in zip(members, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                if isinstance(outcome, EtcdRefusal):
                    outcome = outcome.as_told(member.endpoint, self.place)
                if not is_passing(outcome):
                    raise outcome
                self._pass_over(member)

    def _check_open(self) -> None:
        check_not_forked(self._process, "etcd's client")
        if not self._members:
            raise LogUnavailable("etcd's client is not open")


def _inside(result: Performed) -> Performed:
    """Return the result of the transaction that `_wrap_for_quota` wrapped, with the revision."""
    (response,) = result.answers
    assert isinstance(response, Performed)
    return msgspec.structs.replace(response, revision=result.revision)


async def _status(member: EtcdMember, deadline: float) -> MemberStatus:
    try:
        return await member.status(deadline)
    except (EtcdRefusal, LogUnavailable, ConfigurationError) as error:
        return MemberStatus(member.endpoint, failure=one_line(error))


def _permission(prefix: str) -> Conditional:
    """Return a transaction that never writes, but needs read and write access to the prefix."""
    key, end = f"{prefix}/".encode(), f"{prefix}0".encode()
    return Conditional(
        compares=(Compare(key, Target.CREATED, Relation.LESS, 0),),
        then=(Put(key, b""),),
        otherwise=(Get(key, end, limit=1, keys_only=True),),
    )
