"""Register a participant's resource in the log, and reject one that a wrong URL may have led to.

A resource that is new under its name is one of three things:

- A mistake, if unfinished commits that may be this service's need another resource. It is rejected.
- A replacement, if only the same named service used the previous resource. Without service names,
  it is one if the name had a single resource, which no live member uses.
- Otherwise the resource of another service, which gets its own key; see `log.directory`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress

from ..errors import ConfigurationError, LogFull, LogUnavailable
from ..log.base import Log, RegisteredResource, UndecodableRecord, scan_all_records
from ..log.directory import RECENT_MEMBERS, DirectoryEntry, Resource, find_shared_names, read_entry
from ..log.incidents import advance_timeline, decode_timeline, timeline_key
from ..log.single_database import FIX, describe_outside, follows_promotions, is_outside
from ..log.state import identity_conflict_error
from ..members.base import Heartbeat, Membership
from ..members.releases import reject_unsupported
from ..model import FINISHED, Branch, MemberId
from ..participant import Participant, Promotable
from ..runtime.log_setup import emit
from ..runtime.retry import Backoff
from ..runtime.scheduling import system_ms
from .names import find_service

logger = logging.getLogger("syncpoint.recovery")

MAX_WRITE_FAILURES = 8
EVIDENCE_SECONDS = 10.0
"""How long a resource may take to show that unfinished commits are its own."""


class Registrar:
    """Registers the resources of one member. `service` is empty unless the application named it."""

    def __init__(self, log: Log, members: Membership, member: MemberId, service: str) -> None:
        self._log = log
        self._members = members
        self._member = member
        self._service = service

    async def register(self, participant: Participant, identity: str) -> str:
        """Add this member to an open participant's resource, and return the resource's key.

        Raises:
            ConfigurationError: The participant may be connected to the wrong resource, or the log's
                `failover=follow` rules it out.
            LogUnavailable: The log did not respond.
        """
        home = self._log.home
        if home and follows_promotions(self._log) and is_outside(identity, home):
            raise ConfigurationError(f"{describe_outside([participant.name])}. Fix: {FIX}")
        # The directory comes first, so that the loser of a race does not overwrite the key.
        key = await self._add_member(participant, identity)
        try:
            await self._log.register(key, identity, system_ms())
        except ConfigurationError:  # a resource that the directory lacks has this key
            key = await self._add_member(participant, identity, has_conflict=True)
        if not self._service:
            with suppress(LogUnavailable):  # a warning must not prevent the start
                await self._warn_if_ambiguous(participant.name, identity)
        return key

    async def _warn_if_ambiguous(self, name: str, identity: str) -> None:
        """Warn if unfinished commits may need another resource of this name.

        Without service names, an outdated URL and the restart of a second service leave the same
        data in the log. Rejecting both would keep that service from finishing its own commits.
        """
        entry = await read_entry(self._log, name)
        own = entry.get_or_add(identity)
        if not entry.is_shared or own.services:
            return
        unfinished = await _read_unfinished(self._log, name)
        if all(entry.find(member) is own for member in unfinished.members):
            return
        others = " or ".join(each.identity for each in entry.current if each is not own)
        reason = (
            f"it is {identity} here, but unfinished commits may need {others} under that name. "
            "If the resource has moved, correct this process's URL, or it writes to the old one. "
            "If they belong to different services, give each coordinator its own `service`"
        )
        log_args = logger, logging.WARNING
        message = "{participant}: {reason}"
        emit(*log_args, "complaint", message, reason=reason, participant=name)

    async def _add_member(
        self, participant: Participant, identity: str, *, has_conflict: bool = False
    ) -> str:
        backoff = Backoff(0.1, 5.0)
        failures = 0
        while True:
            entry = await read_entry(self._log, participant.name)
            own = entry.get_or_add(identity)
            is_new_service = bool(self._service) and self._service not in own.services
            if not own.key or is_new_service or has_conflict:
                await self._admit(participant, entry, own)
            elif len(own.members) % RECENT_MEMBERS == 0:
                unfinished = await _read_unfinished(self._log, entry.name)
                entry.prune({*await self._members.peek(), *unfinished.members})
            if self._service:
                entry.move_service(self._service, own)
            if self._member not in own.members:
                own.members.append(self._member)
            try:
                if await entry.store(self._log):
                    return own.key
            except LogFull:  # a full log must still open, so that it can be purged
                return own.key
            except LogUnavailable:
                # When many members start together, writes time out on the register's lock.
                # In an outage, the next read raises.
                failures += 1
                if failures == MAX_WRITE_FAILURES:
                    raise
            await backoff.sleep()

    async def was_displaced(self, name: str, identity: str) -> bool:
        """Return whether this member was pruned, or another service has replaced its resource."""
        current = (await read_entry(self._log, name)).current
        for resource in current:
            if resource.identity == identity:
                return self._member not in resource.members
        return not any(self._service in resource.services for resource in current)

    async def _admit(self, participant: Participant, entry: DirectoryEntry, own: Resource) -> None:
        """Give `own` a key, or raise if it appears to be the wrong resource."""
        registered = {each.name: each.identity for each in await self._log.resources()}
        holder = entry.get_or_add(registered.get(entry.name, own.identity))
        if holder is not own:
            entry.assign_key(holder)  # it was registered before the directory existed
        others = [resource for resource in entry.current if resource is not own]
        if others:
            alive = await self._members.alive()
            await reject_unsupported(alive, lambda: self._members)  # the directory may omit them
            unfinished = await _read_unfinished(self._log, entry.name)
            if holder is not own or own.key:
                await self._reject_if_wrong(participant, entry, own, holder, unfinished)
            previous = None if own.key else self._find_replaced(others, alive)
            if previous and all(entry.find(m) not in (previous, None) for m in unfinished.members):
                own.key, previous.key = previous.key, ""
                # A member that still uses the previous server would take this for a promotion.
                if isinstance(participant, Promotable) and not alive.keys() & previous.members:
                    await self._lower_timeline(own.key, participant.timeline())
            entry.prune({*alive, *unfinished.members})
        entry.assign_key(own)

    async def _lower_timeline(self, server: str, timeline: int) -> None:
        """Keep the higher timeline of a replaced server from hiding the new one's promotions."""
        key = timeline_key(server)
        stored = (await self._log.read_metadata()).get(key)
        if timeline < decode_timeline(stored).number:
            with suppress(LogFull):  # a full log must still open
                await self._log.exchange(key, advance_timeline(stored, timeline, None), stored)

    def _find_replaced(
        self, others: list[Resource], alive: Mapping[MemberId, Heartbeat]
    ) -> Resource | None:
        for resource in others:
            if resource.services == [self._service]:
                return resource
        previous, *more = others
        is_of_other_service = bool(self._service and previous.services)
        if more or is_of_other_service or alive.keys() & previous.members:
            return None
        return previous

    async def _reject_if_wrong(
        self,
        participant: Participant,
        entry: DirectoryEntry,
        own: Resource,
        holder: Resource,
        unfinished: UnfinishedBranches,
    ) -> None:
        metadata = await self._log.read_metadata()
        other = next(resource for resource in entry.current if resource is not own)
        needed = other if unfinished.has_unreadable and not own.key else None
        elsewhere = (r for r in entry.current if r is not own and self._service in r.services)
        presumed = next(elsewhere, holder)
        for branch in unfinished.branches:
            resource = entry.find(branch.xid.member)
            owner = find_service(metadata, branch.xid)
            users = resource.services if resource else []
            services = {owner} if owner in users else {owner, *users} - {""}
            if self._service and services and self._service not in services:
                continue
            if resource is own:
                return
            # A resource that is in use under this name is wrong only for a service known elsewhere.
            if not own.key or (resource and self._service in resource.services):
                needed = resource or other
            elif not resource and owner and owner == self._service and presumed is not own:
                # Recovery would look for this branch of an unlisted member in `own`, by service.
                needed = presumed
        if needed and not await _has_branch(participant, entry, own, unfinished):
            raise identity_conflict_error(entry.name, needed.identity, own.identity)


async def read_resources_in_use(
    log: Log, alive: Mapping[MemberId, Heartbeat]
) -> list[RegisteredResource]:
    """Return the resources that the horizon waits for. Raises `LogUnavailable`.

    A database that moves during a rolling deploy may be taken for a second service's. So a resource
    with no named service and no live member is left out, once another of its name is swept later.
    """
    registered = {each.name: each for each in await log.resources()}
    for name in find_shared_names(registered.values()):
        entry = await read_entry(log, name)
        resources = [each for each in entry.current if each.key in registered]
        resources.sort(key=lambda each: registered[each.key].swept_ms)
        for resource in resources[:-1]:
            if not resource.services and alive.keys().isdisjoint(resource.members):
                del registered[resource.key]
    return list(registered.values())


class UnfinishedBranches:
    """The branches under one participant name that the log's records still wait for."""

    def __init__(self) -> None:
        self.branches: list[Branch] = []
        self.committed: list[Branch] = []
        self.has_unreadable = False

    @property
    def members(self) -> set[MemberId]:
        """The members that prepared them."""
        return {branch.xid.member for branch in self.branches}


async def _read_unfinished(log: Log, name: str) -> UnfinishedBranches:
    found = UnfinishedBranches()
    async for record in scan_all_records(log):
        if isinstance(record, UndecodableRecord):
            found.has_unreadable = True
        elif not record.finished:
            named = record.decision.named if record.unresolved else record.decision.branches
            branches = [b for b in named if b.participant == name and b.id not in record.ended]
            found.branches += branches
            if not record.unresolved:
                found.committed += branches
    return found


async def _has_branch(
    participant: Participant, entry: DirectoryEntry, own: Resource, unfinished: UnfinishedBranches
) -> bool:
    """Return whether the resource shows that it has a branch which was left under this name."""
    unknown = [branch for branch in unfinished.branches if not entry.find(branch.xid.member)]
    # Any error means that there is no evidence, and another resource's token may cause any error.
    with suppress(Exception):
        async with asyncio.timeout(EVIDENCE_SECONDS):
            prepared = {branch.xid for branch in await participant.recover()}
            own.members.extend({branch.xid.member for branch in unknown if branch.xid in prepared})
            if any(xid.member in own.members for xid in prepared):
                return True
            # A crash may have come between the commits and their completion records.
            for branch in unknown:
                if branch not in unfinished.committed:
                    return False
                if await participant.commit(branch) != FINISHED:
                    return False
            return bool(unknown)
    return False
