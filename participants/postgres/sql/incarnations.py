"""Tell the runs of a server apart, to detect restores from a backup or snapshot, and clones.

To learn how a branch ended, recovery asks the server about the xid in the branch's *token*, the
data in its vote that also identifies the server. After a restore, that answer can be wrong.

A backup or disk snapshot that is started without archive recovery keeps the system identifier and
timeline of the original and assigns the same xids again. A committed xid there says nothing about
the transaction that had it before.

However, every durably prepared xid is lower than the first xid that the server assigns after its
next start. So that first xid is recorded for each incarnation (one run of the server), along with
the highest prepared xid of the latest incarnation.

A restore is noticed reliably only until the server's first checkpoint. Later it is noticed only if
the server is still behind, and an unfinished branch that is gone is reported as a heuristic hazard
even after an ordinary restart.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Mapping

import msgspec
import psycopg

from syncpoint.coordinator.errors import ConfigurationError

from .responses import DatabaseUnavailable
from .statements import PostgresBranchToken, PostgresServerInfo

MAX_STORED_INCARNATIONS = 64
MAX_OBSERVED_INCARNATIONS = 8


class Incarnation(msgspec.Struct, frozen=True, array_like=True):
    """One run of a server. `first_xid` is the lowest value seen for its next xid."""

    id: int
    timeline: int
    first_xid: int


class IncarnationHistory(msgspec.Struct, frozen=True):
    """The history stored in the decision log, as JSON; the field names must not change.

    Attributes:
        system: The server's system identifier.
        lives: Its incarnations, oldest first.
        promised: The highest xid known to be durable in the latest incarnation.
    """

    system: int = 0
    lives: tuple[Incarnation, ...] = ()
    promised: int = -1


class IncarnationTracker:
    """The incarnations of one server that this process knows."""

    def __init__(self) -> None:
        self._known: dict[int, Incarnation] = {}
        self._seen_from_start: set[int] = set()
        """Incarnations whose `first_xid` is exact: it was read before any later checkpoint."""
        self._latest: PostgresServerInfo | None = None
        self.current = 0
        """The incarnation last seen; 0 if the server does not reveal it."""
        self._highest_prepared: dict[int, int] = {}
        """The highest durable xid of each recently seen incarnation, oldest first."""

    def observe(self, server_info: PostgresServerInfo) -> None:
        """Record a server's state. The lowest next xid seen is the closest to its start."""
        self.current = server_info.incarnation
        if not server_info.incarnation or not server_info.next_xid:
            return
        self._latest = server_info
        if server_info.is_startup_checkpoint:
            self._seen_from_start.add(server_info.incarnation)
        self._record(
            Incarnation(server_info.incarnation, server_info.timeline, server_info.next_xid)
        )
        highest = self._highest_prepared.setdefault(server_info.incarnation, -1)
        self._highest_prepared[server_info.incarnation] = max(highest, server_info.next_xid - 1)
        if len(self._highest_prepared) > MAX_OBSERVED_INCARNATIONS:
            del self._highest_prepared[next(iter(self._highest_prepared))]

    @property
    def timeline(self) -> int:
        """The timeline of the server as last seen, or 0."""
        return 0 if self._latest is None else self._latest.timeline

    def record_prepared(self, token: PostgresBranchToken) -> None:
        """Record that the branch with this token was durably prepared."""
        if token.xid8 > self._highest_prepared.get(token.incarnation, token.xid8):
            self._highest_prepared[token.incarnation] = token.xid8

    def has_lost(self, token: PostgresBranchToken, server_info: PostgresServerInfo) -> bool:
        """Return True if the given server provably never had the token's transaction.

        That transaction was either prepared or never committed: one in progress when the server was
        killed can also be lost together with its xid.
        """
        incarnation = self._known.get(server_info.incarnation)
        if (
            incarnation is None
            or token.incarnation in (0, server_info.incarnation)
            or token.timeline != incarnation.timeline
        ):
            return False
        return token.xid8 >= incarnation.first_xid

    def may_have_lost(self, token: PostgresBranchToken, server_info: PostgresServerInfo) -> bool:
        """Return True if a checkpoint hides whether a restarted server ever had the token's xid."""
        restarted = server_info.incarnation in self._known and token.incarnation not in (
            0,
            server_info.incarnation,
        )
        return restarted and server_info.incarnation not in self._seen_from_start

    def has_lost_on_latest(self, token: PostgresBranchToken) -> bool:
        """Apply `has_lost` to the server as it was last seen."""
        return self._latest is not None and self.has_lost(token, self._latest)

    def recall(self, known: str) -> tuple[str, bool]:
        """Merge the stored history with this process's observations.

        Returns:
            The history to store, and True if the server is behind its recorded state. Each restore
            is reported once.
        """
        latest_info = self._latest
        if latest_info is None:
            return known, False
        history = _decode_history(known)
        if history.system != latest_info.system_identifier:
            history = IncarnationHistory(latest_info.system_identifier)
        for entry in history.lives:
            self._record(entry)
        ids = [entry.id for entry in history.lives]
        highest = history.promised
        is_behind = False
        seen = list(self._highest_prepared.items())
        # Other processes may have missed a short incarnation; skip those before a stored one.
        latest = max(
            (index for index, (incarnation, _) in enumerate(seen) if incarnation in ids), default=0
        )
        for incarnation, xid in seen[latest:]:
            if incarnation not in ids:
                if ids and self._known[ids[-1]].timeline == self._known[incarnation].timeline:
                    is_behind |= highest >= self._known[incarnation].first_xid
                ids.append(incarnation)
                highest = xid
            elif incarnation == ids[-1]:
                highest = max(highest, xid)
        retained = tuple(self._known[entry] for entry in ids[-MAX_STORED_INCARNATIONS:])
        merged = IncarnationHistory(history.system, retained, highest)
        return msgspec.json.encode(merged).decode(), is_behind

    def _record(self, incarnation: Incarnation) -> None:
        known = self._known.get(incarnation.id)
        if known is None or incarnation.first_xid < known.first_xid:
            self._known[incarnation.id] = incarnation


def _decode_history(known: str) -> IncarnationHistory:
    """Decode a stored history. An unreadable one counts as empty and is rewritten."""
    try:
        return msgspec.json.decode(known or "{}", type=IncarnationHistory)
    except msgspec.MsgspecError:
        return IncarnationHistory()


FetchIncarnation = Callable[[], Awaitable[int]]
"""Connects to a server and returns its incarnation; connection errors propagate."""


async def are_different_servers(
    names: str, fetch_one: FetchIncarnation, fetch_other: FetchIncarnation
) -> bool:
    """Return True if two participants with the same identity are on different servers.

    Clones share the system identifier, timeline and database names. Only their start times differ,
    and those change with each restart. So two servers are compared while both are up; afterwards
    each participant rejects a connection to the other's server.

    A branch that was in doubt in the backup is prepared on every clone, and one decision completes
    it on each.

    `names` describes both participants in error messages.

    Raises:
        ConfigurationError: A server was lost or does not reveal its start time.
    """
    unknown = f"{names} are one database, or on two servers that were made from one backup"
    try:
        one = await fetch_one()
        before = -1
        while one != before:  # repeat if the first server restarted during the comparison
            other = await fetch_other()
            before = one
            one = await fetch_one()
            if one == other and one:
                return False
    except (psycopg.Error, DatabaseUnavailable) as error:
        raise ConfigurationError(
            f"{unknown}: one was lost while they were compared. Fix: try again"
        ) from error
    if not one or not other:
        raise ConfigurationError(
            f"{unknown}: a role may not see when its server was started. Fix: name it once if it "
            "is one; else run what `syncpoint check --role-sql` prints"
        )
    return True


def find_clone(incarnation: int, clones: Mapping[str, IncarnationTracker]) -> str:
    """Return the name of the participant whose server has this incarnation, or ""."""
    return next(
        (
            name
            for name, tracker in clones.items()
            if incarnation and tracker.current == incarnation
        ),
        "",
    )


MAX_CONNECTIONS = 1024


class IdentityCache:
    """The identities of the connections that one participant has accepted most recently.

    A direct connection keeps its backend and ends with its server, so its identity never changes.
    A key must belong to one connection only, and must not keep it open.
    """

    def __init__(self, incarnations: IncarnationTracker) -> None:
        self._incarnations = incarnations
        self._identities: dict[Hashable, PostgresServerInfo] = {}

    def get(self, key: Hashable, backend_pid: int) -> PostgresServerInfo | None:
        """Return a connection's identity, or None if the server must be asked."""
        info = self._identities.get(key)
        if info is None or info.process_id != backend_pid:
            return None
        # After a restart the connection is dead, but it would be mistaken for one to a clone.
        return info if info.incarnation in (0, self._incarnations.current) else None

    def add(self, key: Hashable, info: PostgresServerInfo) -> None:
        """Remember the identity of a connection that leads to the participant's primary."""
        self._identities.pop(key, None)
        # BEGIN overrides any other `synchronous_commit`, which the owner may have changed since.
        if not info.may_change and info.synchronous_commit == "on":
            self._identities[key] = info
        if len(self._identities) > MAX_CONNECTIONS:
            del self._identities[next(iter(self._identities))]

    def clear(self) -> None:
        """Make every connection ask its server again, which also shows whether it is alive."""
        self._identities.clear()
