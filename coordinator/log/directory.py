"""The directory of resources: which database or cluster each member means by a participant name.

Services choose their names independently, so two of them may call different databases `db`. A
branch has only that name and the id of the member that prepared it. Each member therefore adds its
id to its resource in the name's register, before its first transaction. It does so even if the name
has one resource, because `Log.register` erases that resource when another service starts.

Each resource also has a *key*, under which the log stores its low watermark and its history. The
first has the name itself, and later ones `db~2` and so on. A resource that replaces another, as
after a migration, takes over its key. It does so if only its own service used the other one or,
without a service name, if the other is the name's only resource and no live member uses it.

A log may predate its directory. A resource that was registered then has the name as its key.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from itertools import count

import msgspec

from ..model import MemberId
from .base import Log, RegisteredResource
from .registers import RegisterSpace, RegisterValue

SPACE = "participant"
RECENT_MEMBERS = 128
"""The newest members of a resource, which are kept because they may not have joined yet."""
MAX_REPLACED = 4


class Resource(msgspec.Struct):
    """One meaning of a name. It is stored as JSON.

    Attributes:
        identity: The result of `Participant.open`.
        key: Empty once another resource has replaced this one.
        services: The explicitly named services that use it.
        members: The members that have used it, oldest first.
        originals: The identities of the resources that it was restored from, if any.
    """

    identity: str
    key: str = ""
    services: list[str] = []
    members: list[MemberId] = []
    originals: list[str] | msgspec.UnsetType = msgspec.UNSET


class DirectoryEntry:
    """The resources of one participant name, as read from its register."""

    def __init__(self, name: str, stored: RegisterValue | None = None) -> None:
        self.name = name
        self._stored = stored
        try:
            self.resources = msgspec.json.decode(
                stored.text if stored else "[]", type=list[Resource]
            )
        except msgspec.MsgspecError:  # its members then count as unlisted
            self.resources = []

    @property
    def current(self) -> list[Resource]:
        """The resources that have not been replaced."""
        return [resource for resource in self.resources if resource.key]

    @property
    def is_shared(self) -> bool:
        """True if the name refers to several resources at present."""
        return len(self.current) > 1

    def get_or_add(self, identity: str) -> Resource:
        """Return the resource with this identity. A new one has no key yet."""
        for resource in self.resources:
            if resource.identity == identity:
                return resource
        self.resources.append(Resource(identity))
        return self.resources[-1]

    def assign_key(self, resource: Resource) -> None:
        """Give a resource the first free key, unless it has one."""
        taken = {each.key for each in self.resources}
        keys = (self.name if number == 1 else f"{self.name}~{number}" for number in count(1))
        resource.key = resource.key or next(key for key in keys if key not in taken)

    def move_service(self, service: str, target: Resource) -> None:
        """Make `target` the only current resource of a named service."""
        for resource in self.current:
            if service in resource.services:
                resource.services.remove(service)
        target.services.append(service)

    def find(self, member: MemberId, service: str = "") -> Resource | None:
        """Return a member's resource, or else the only one of its service, or None if unknown."""
        for resource in self.resources:
            if member in resource.members:
                return resource
        used = [resource for resource in self.current if service in resource.services]
        return used[0] if len(used) == 1 else None

    def prune(self, needed: Collection[MemberId]) -> None:
        """Drop old members and replaced resources, except the `needed` members and theirs."""
        for resource in self.resources:
            old = resource.members[:-RECENT_MEMBERS]
            resource.members[: len(old)] = [member for member in old if member in needed]
        for resource in [each for each in self.resources if not each.key][:-MAX_REPLACED]:
            if not any(member in needed for member in resource.members):
                self.resources.remove(resource)

    def change_identity(self, old: str, new: str) -> None:
        """Make a restored copy the same resource as its original."""
        original = next((each for each in self.resources if each.identity == old), None)
        if original is not None and old != new:
            self.resources.remove(original)
            copy = self.get_or_add(new)  # a command may have opened it already
            copy.key = original.key or copy.key
            copy.services = sorted({*original.services, *copy.services})
            copy.members = original.members + copy.members
            copy.originals = [*(original.originals or ()), old]

    async def store(self, log: Log) -> bool:
        """Write the entry. Return False if another process has changed it since it was read."""
        text = msgspec.json.encode(self.resources).decode()
        return bool(await RegisterSpace(log, SPACE).compare_and_set(self.name, text, self._stored))


async def read_entry(log: Log, name: str) -> DirectoryEntry:
    """Read the resources of a name. Raises `LogUnavailable`."""
    return DirectoryEntry(name, await RegisterSpace(log, SPACE).read(name))


async def read_directory(log: Log) -> dict[str, DirectoryEntry]:
    """Read the resources of all names. Raises `LogUnavailable`."""
    stored = await RegisterSpace(log, SPACE).read_all()
    return {name: DirectoryEntry(name, value) for name, value in stored.items()}


async def read_identities(log: Log) -> set[str]:
    """Return the resources in which a commit so far can have a branch. Raises `LogUnavailable`.

    It omits a resource that no process has opened since the log got its directory.
    """
    directory = await read_directory(log)
    return {each.identity for entry in directory.values() for each in entry.resources}


def get_participant_name(key: str) -> str:
    """Return the name that a resource's key was derived from."""
    return re.sub(r"~\d+$", "", key)


def find_shared_names(registered: Iterable[RegisteredResource]) -> set[str]:
    """Return the names under which several resources are registered."""
    keys = {resource.name for resource in registered}
    return {name for key in keys if (name := get_participant_name(key)) != key and name in keys}
