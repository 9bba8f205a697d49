"""Tell this process's branches from those in another service's resource of the same name.

Asking the wrong resource about a branch would make the branch seem lost. See `log.directory`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from ..errors import ConfigurationError, ProtocolError
from ..log.base import Log
from ..log.directory import DirectoryEntry, Resource, read_entry
from ..model import FINISHED, Branch, BranchOutcome, MemberId, Verdict
from ..participant import ask_last_resource
from .names import find_service

MAX_LOADED = 100_000


class BranchLocator:
    """A cache of the log's directory. Its answers cover the branches that were passed to `load`."""

    def __init__(self, log: Log, member: MemberId) -> None:
        self.identities: Mapping[str, str] = {}
        """The resource of each open participant, by name."""
        self.keys: Mapping[str, str] = {}
        self._log = log
        self._member = member
        self._entries: dict[str, DirectoryEntry] = {}
        self._loaded: set[tuple[str, MemberId]] = set()
        self._metadata: Mapping[str, str] = {}
        self._reading = asyncio.Lock()

    def get_key(self, name: str) -> str:
        """Return the key under which the log knows an open participant's resource."""
        return self.keys.get(name, name)

    async def load(self, branches: Iterable[Branch]) -> None:
        """Look up the branches that have an open participant's name. Raises `LogUnavailable`."""
        await self.load_members(
            (branch.participant, branch.xid.member)
            for branch in branches
            if branch.participant in self.identities and branch.xid.member != self._member
        )

    async def load_members(self, pairs: Iterable[tuple[str, MemberId]]) -> None:
        """Look up what members mean by names. One read is enough, since they register first."""
        wanted = set(pairs)
        if self.has_loaded(wanted):
            return
        async with self._reading:
            if len(self._loaded) > MAX_LOADED:
                self._loaded.clear()
            for name in {name for name, _ in wanted - self._loaded}:
                entry = await read_entry(self._log, name)
                listed = {(name, member) for each in entry.resources for member in each.members}
                if any(each == name for each, _ in (wanted | self._loaded) - listed):
                    await self._add_earlier_releases(entry)
                self._entries[name] = entry
                self._loaded |= listed
            self._loaded |= wanted

    async def _add_earlier_releases(self, entry: DirectoryEntry) -> None:
        for registered in await self._log.resources():
            if registered.name == entry.name:
                entry.assign_key(entry.get_or_add(registered.identity))
        if entry.is_shared:
            self._metadata = await self._log.read_metadata()

    def has_loaded(self, pairs: Iterable[tuple[str, MemberId]]) -> bool:
        """Return whether `load_members` would read nothing."""
        return self._loaded.issuperset(pairs)

    def find_resource(self, branch: Branch) -> Resource | None:
        """Return the resource of a branch, or None if it is unknown."""
        entry = self._entries.get(branch.participant)
        if entry is None:
            return None
        member = branch.xid.member
        return entry.find(member) or entry.find(member, find_service(self._metadata, branch.xid))

    def is_foreign(self, branch: Branch) -> bool:
        """Return whether a branch is known to be elsewhere than in the participant of its name."""
        return self._differs(branch.participant, self.find_resource(branch))

    def means_another(self, name: str, member: MemberId) -> bool:
        """Return whether a member is known to use an open participant's name for another one."""
        return name in self._entries and self._differs(name, self._entries[name].find(member))

    def _differs(self, name: str, resource: Resource | None) -> bool:
        own = self.identities.get(name)
        return own is not None and resource is not None and resource.identity != own

    def is_uncertain(self, branch: Branch) -> bool:
        """Return whether a branch may be in any of several resources."""
        entry = self._entries.get(branch.participant)
        if entry is None or branch.xid.member == self._member:
            return False
        return entry.is_shared and self.find_resource(branch) is None

    def guard(self, branch: Branch, participant: Any) -> Any:
        """Return what to ask about a branch instead of the participant of its name, or None."""
        if participant is None:
            return None
        if self.is_foreign(branch):
            return ForeignResource()
        return UncertainResource(participant) if self.is_uncertain(branch) else None

    async def drop_foreign(self, branches: Collection[Branch]) -> list[Branch]:
        """Return the branches that cannot be foreign. Raises `LogUnavailable`."""
        await self.load(branches)
        return [b for b in branches if not (self.is_foreign(b) or self.is_uncertain(b))]


class ForeignResource:
    """Rejects every request for a branch in another service's resource."""

    async def ask(self, branch: Branch, *, commit: bool = False) -> NoReturn:
        raise ConfigurationError(
            f"{branch.participant!r} is another resource here: a process of the service that "
            f"prepared branch {branch.xid} must end it"
        )

    commit = rollback = ask


class UncertainResource:
    """Accepts only evidence of a commit, which a resource that never had the branch lacks."""

    def __init__(self, participant: Any) -> None:
        self._participant = participant

    async def commit(self, branch: Branch) -> BranchOutcome:
        with suppress(ProtocolError):  # the token of another kind of participant
            if await self._participant.commit(branch) == FINISHED:
                return FINISHED
        raise _build_uncertain_error(branch)

    async def rollback(self, branch: Branch) -> BranchOutcome:
        with suppress(ProtocolError):
            await self._participant.rollback(branch)
        return FINISHED  # no rollback is recorded, so the branch's own sweeper still finds it

    async def ask(self, branch: Branch, *, commit: bool) -> Verdict:
        with suppress(ProtocolError):
            if await ask_last_resource(self._participant, branch, commit=commit) is Verdict.COMMIT:
                return Verdict.COMMIT
        raise _build_uncertain_error(branch)


def _build_uncertain_error(branch: Branch) -> ConfigurationError:
    return ConfigurationError(
        f"several resources are named {branch.participant!r}, and this one has no commit of branch "
        f"{branch.xid}: start the service that prepared it, with `service` set to the name that "
        "`syncpoint show` prints"
    )
