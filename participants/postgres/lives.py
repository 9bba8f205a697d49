"""Detect that a server was replaced by an older copy of itself.

A backup or disk snapshot that is started without archive recovery keeps the system identifier and
timeline of the original and assigns the same xids again. A committed xid there says nothing about
the transaction that had it before.

However, every durably prepared xid is lower than the first xid that the server assigns after its
next start. So that first xid is recorded for each incarnation (one run of the server), along with
the highest prepared xid of the latest incarnation.
"""

from __future__ import annotations

import msgspec

from syncpoint.participants.postgres.statements import BranchToken, Greeting

LIVES_MOST = 64
SEEN_MOST = 8


class Life(msgspec.Struct, frozen=True, array_like=True):
    """One run of a server. `first_xid` is the lowest value seen for its next xid."""

    life: int
    timeline: int
    first: int


class Past(msgspec.Struct, frozen=True):
    """The history stored in the decision log, as JSON; the field names must not change.

    Attributes:
        system: The server's system identifier.
        lives: Its incarnations, oldest first.
        promised: The highest xid known to be durable in the latest incarnation.
    """

    system: int = 0
    lives: tuple[Life, ...] = ()
    promised: int = -1


class Lives:
    """The incarnations of one server that this process knows."""

    def __init__(self) -> None:
        self._known: dict[int, Life] = {}
        self._seen_from_start: set[int] = set()
        """Incarnations whose `first_xid` is exact: it was read before any later checkpoint."""
        self._latest: Greeting | None = None
        self.present = 0
        """The incarnation last seen; 0 if the server does not reveal it."""
        self._promised: dict[int, int] = {}
        """The highest durable xid of each recently seen incarnation, oldest first."""

    def saw(self, server_info: Greeting) -> None:
        """Record a server's state. The lowest next xid seen is the closest to its start."""
        self.present = server_info.life
        if not server_info.life or not server_info.next_number:
            return
        self._latest = server_info
        if server_info.is_startup_checkpoint:
            self._seen_from_start.add(server_info.life)
        self._learn(Life(server_info.life, server_info.timeline, server_info.next_number))
        highest = self._promised.setdefault(server_info.life, -1)
        self._promised[server_info.life] = max(highest, server_info.next_number - 1)
        if len(self._promised) > SEEN_MOST:
            del self._promised[next(iter(self._promised))]

    @property
    def timeline(self) -> int:
        """The timeline of the server as last seen, or 0."""
        return 0 if self._latest is None else self._latest.timeline

    def promised(self, token: BranchToken) -> None:
        """Record that the branch with this token was durably prepared."""
        if token.xid8 > self._promised.get(token.life, token.xid8):
            self._promised[token.life] = token.xid8

    def has_lost(self, token: BranchToken, server_info: Greeting) -> bool:
        """Return True if the given server provably never had the token's transaction.

        That transaction was either prepared or never committed: one in progress when the server was
        killed can also be lost together with its xid.
        """
        incarnation = self._known.get(server_info.life)
        if (
            incarnation is None
            or token.life in (0, server_info.life)
            or token.timeline != incarnation.timeline
        ):
            return False
        return token.xid8 >= incarnation.first

    def may_have_lost(self, token: BranchToken, server_info: Greeting) -> bool:
        """Return True if a checkpoint hides whether a restarted server ever had the token's xid."""
        restarted = server_info.life in self._known and token.life not in (0, server_info.life)
        return restarted and server_info.life not in self._seen_from_start

    def lost(self, token: BranchToken) -> bool:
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
        history = _read(known)
        if history.system != latest_info.system_identifier:
            history = Past(latest_info.system_identifier)
        for entry in history.lives:
            self._learn(entry)
        ids, highest, is_behind = [entry.life for entry in history.lives], history.promised, False
        seen = list(self._promised.items())
        # Other processes may have missed a short incarnation; skip those before a stored one.
        latest = max(
            (index for index, (incarnation, _) in enumerate(seen) if incarnation in ids), default=0
        )
        for incarnation, xid in seen[latest:]:
            if incarnation not in ids:
                if ids and self._known[ids[-1]].timeline == self._known[incarnation].timeline:
                    is_behind |= highest >= self._known[incarnation].first
                ids.append(incarnation)
                highest = xid
            elif incarnation == ids[-1]:
                highest = max(highest, xid)
        retained = tuple(self._known[entry] for entry in ids[-LIVES_MOST:])
        merged = Past(history.system, retained, highest)
        return msgspec.json.encode(merged).decode(), is_behind

    def _learn(self, incarnation: Life) -> None:
        known = self._known.get(incarnation.life)
        if known is None or incarnation.first < known.first:
            self._known[incarnation.life] = incarnation


def _read(known: str) -> Past:
    """Decode a stored history. An unreadable one counts as empty and is rewritten."""
    try:
        return msgspec.json.decode(known or "{}", type=Past)
    except msgspec.MsgspecError:
        return Past()
