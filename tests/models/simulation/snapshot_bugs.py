"""Planted bugs in the product's `Snapshotter`: at least one for each step of its rule."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.snapshot import Obstacle, Snapshotter
from tests.models.simulation.planting import Bug
from tests.models.simulation.world import REAL


class KeepsOldView(Snapshotter):
    async def _start(self, name, reader, commits, deadline):
        await super()._start(name, reader, commits, deadline)
        if name == "db0":
            reader.view = vars(reader).setdefault("first_view", reader.view)


class HoldsNobody(Snapshotter):
    @asynccontextmanager
    async def _freeze(self):
        async with super()._freeze() as freeze:
            freeze.holds_back = lambda writer, write: False
            yield freeze


class ListsOneDatabase(Snapshotter):
    async def _list_prepared(self, readers):
        return await super()._list_prepared([min(readers, key=lambda pair: pair[0])])


def ignoring(ignored: Obstacle) -> type[Snapshotter]:
    class Ignores(Snapshotter):
        async def _find_obstacle(self, freeze, prepared):
            obstacles = await super()._find_obstacle(freeze, prepared)
            return {key: found for key, found in obstacles.items() if found is not ignored}

    return Ignores


class TrustsListing(Snapshotter):
    async def _read_commits(self, freeze, readers):
        return {}


class StartsBeforeListing(Snapshotter):
    async def _list_prepared(self, readers):
        for _, reader in readers:
            if reader.view is None:
                await reader.start(())
        return await super()._list_prepared(readers)

    async def _start(self, name, reader, commits, deadline):
        if reader.view is None or reader.needs_commits:
            await super()._start(name, reader, commits, deadline)


class StartsLazily(Snapshotter):
    async def take(self, openers, timeout, action=None):
        readers = await super().take(openers, timeout, action)
        with suppress(TransactionError):
            await readers[min(readers)].start(())
        return readers


class NeverValidates(Snapshotter):
    async def _validate(self, freeze):
        await freeze.validate()


class ValidatesBeforeStarting(Snapshotter):
    async def _read_commits(self, freeze, readers):
        commits = await super()._read_commits(freeze, readers)
        await super()._validate(freeze)
        return commits

    async def _validate(self, freeze):
        pass


def _bug(name: str, rule: str, snapshotter: type[Snapshotter], first_seed: int = 0) -> Bug:
    return Bug(f"snapshot-{name}", rule, REAL._replace(snapshotter=snapshotter), first_seed)


SNAPSHOT_BUGS = (
    _bug(
        "old-view", "each attempt begins with connections outside a transaction", KeepsOldView, 24
    ),
    _bug("no-freeze", "a freeze holds back decisions", HoldsNobody, 163),
    _bug("one-listing", "prepared branches are listed in every database", ListsOneDatabase, 8),
    _bug("committing", "a committed branch is waited for", ignoring(Obstacle.COMMITTING), 33),
    _bug(
        "forgotten", "a branch below the horizon is an obstacle", ignoring(Obstacle.FORGOTTEN), 2982
    ),
    _bug("no-markers", "unfinished commits must be visible in MariaDB's view", TrustsListing, 237),
    _bug("early-start", "views are taken after the listing", StartsBeforeListing, 163),
    _bug("lazy-start", "views are taken while the log is frozen", StartsLazily, 5),
    _bug("unvalidated", "a view counts only if the log stayed frozen", NeverValidates, 24),
    _bug("early-validation", "validation comes after the views", ValidatesBeforeStarting, 12),
)
