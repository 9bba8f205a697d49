"""In-memory model of a Paxos acceptor, mirroring the SQL in `coordinator.stores.paxos.sql`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from syncpoint.coordinator.stores.paxos.messages import (
    Accept,
    AcceptorRequest,
    AcceptorState,
    Append,
    AppendResult,
    Bootstrap,
    ConfirmBallot,
    EntryRow,
    GetState,
    LogPosition,
    OpenBallot,
    PrimaryRead,
    PrimaryReadResult,
    Promise,
    RestoreVote,
    StartBallot,
    Verify,
)
from syncpoint.coordinator.stores.paxos.proposer import position, retained_slot
from tests.models.ballots.rules import AllNonces

NO_MEMBERS: frozenset[str] = frozenset()


class InvariantViolation(AssertionError):
    """A guarantee of the log was violated."""


class Write(msgspec.Struct, frozen=True):
    """A write that sets a key if it is absent, or deletes it if `value` is None."""

    key: str
    value: str | None


History = tuple[Write, ...]


class PrimaryCopy(msgspec.Struct, frozen=True):
    """The state that a primary sends to a joining database."""

    state: AcceptorState
    rows: tuple[EntryRow, ...]
    history: History


class Tables(msgspec.Struct, frozen=True):
    """The stored tables, plus `history`: all writes in slot order, which no request reads."""

    state: AcceptorState
    rows: tuple[EntryRow, ...] = ()
    history: History = ()


class Acceptor:
    """One database; each request is one transaction. `has(rule)` is true for enabled rules."""

    def __init__(self, id: str, has: Callable[[str], bool]) -> None:
        self._has = has
        self._nonces = 0
        initial = AcceptorState(
            id, 0, 0, 0, 0, 0, False, NO_MEMBERS, NO_MEMBERS, NO_MEMBERS, False, f"{id}0"
        )
        self.tables = self.disk = Tables(initial)

    @property
    def state(self) -> AcceptorState:
        state = self.tables.state
        return state if self._has("votes") else _changed(state, votes=True)

    def do(self, request: AcceptorRequest) -> Any:
        response = self._do(request)
        if self._has("commit first") or not isinstance(request, Append):
            self.disk = self.tables
        self.check()
        return response

    def check(self) -> None:
        """Verify that the rows match the history."""
        state: dict[str, str] = {}
        for write in self.tables.history:
            if write.value is None:
                state.pop(write.key, None)
            else:
                state.setdefault(write.key, write.value)
        if state != self._current_values():
            raise InvariantViolation(
                f"{self.state.id} shows {self._current_values()} after {self.tables.history}"
            )

    # Faults and maintenance.

    def crash(self, backup: Tables | None = None) -> None:
        """Restart from the state on disk, or from `backup`."""
        self._nonces += 1
        tables = backup or self.disk
        nonce = f"{self.state.id}{self._nonces}"
        state = _changed(tables.state, votes=False, nonce=nonce)
        self.tables = self.disk = msgspec.structs.replace(tables, state=state)

    def roll_back(self, backup: Tables) -> None:
        """Replace the database with a copy that keeps its vote, such as a snapshot of memory."""
        self.tables = self.disk = backup

    def trim(self) -> None:
        state, newest = self.state, dict[str, int]()
        for row in self.tables.rows:
            if row.slot <= state.chosen:
                newest[row.key] = max(newest.get(row.key, 0), row.slot)
        rows = [row for row in self.tables.rows if row.slot >= newest.get(row.key, 0)]
        deleted = [row for row in rows if row.value is None and row.slot <= state.chosen]
        trimmed = max([state.trimmed, *(row.slot for row in deleted)])
        kept = tuple(row for row in rows if row not in deleted)
        self._set(_changed(state, trimmed=trimmed), kept)
        self.disk = self.tables
        self.check()

    # Requests.

    def _do(self, request: AcceptorRequest) -> Any:
        state = self.state
        match request:
            case GetState():
                return state
            case Bootstrap(members):
                if not state.members:
                    self._set(_changed(state, members=members, former=members))
                return self.state.members == members
            case RestoreVote(nonce):
                if nonce == state.nonce:
                    return self._set(_changed(state, votes=True, is_primary=False))
            case Verify(held):
                return self._verify(held)
            case Promise(ballot):
                is_new = state.promised < ballot
                if state.votes and (is_new or (state.promised == ballot and not self._has("once"))):
                    return self._set(_changed(state, promised=ballot))
            case StartBallot(ballot, members, previous, admits):
                if state.votes and state.promised == ballot:
                    return self._set(
                        _changed(
                            state, ballot=ballot, is_primary=True, members=members, admits=admits,
                            former=previous if self._has("open") else members,
                        )
                    )  # fmt: skip
            case OpenBallot(ballot):
                if self._is_in(ballot) and state.is_primary:
                    return self._set(_changed(state, former=state.members))
            case Append():
                return self._append(request)
            case Accept():
                return self._accept(request)
            case PrimaryRead(ballot):
                if self._is_primary(ballot):
                    return PrimaryReadResult(state.last, self.tables.history)
            case ConfirmBallot(ballot):
                if self._is_in(ballot):
                    return LogPosition(state.id, ballot, state.last)
        return None

    def _verify(self, held: LogPosition) -> AcceptorState:
        state = self.state
        if position(state) < position(held):
            self._nonces += 1
            noted = max(held, state.notes.get(state.id, held), key=position)
            notes = {**state.notes, state.id: noted}
            self._set(_changed(state, votes=False, nonce=f"{state.id}{self._nonces}", notes=notes))
        return self.state

    def _is_in(self, ballot: int) -> bool:
        state = self.state
        is_promised = state.promised <= ballot or not self._has("promise")
        return state.votes and is_promised and state.ballot == ballot

    def _is_primary(self, ballot: int) -> bool:
        state = self.state
        return self._is_in(ballot) and state.is_primary and state.members == state.former

    def _append(self, append: Append) -> AppendResult | None:
        if not self._is_primary(append.ballot):
            return None
        if self.state.last < append.known and self._has("known slots"):
            return None
        rows, history = list(self.tables.rows), self.tables.history
        last = self.state.last
        for write in append.work:
            last += 1
            history += (write,)
            exists = write.key in self._current_values()
            if exists == (write.value is None):
                rows.append(EntryRow(write.key, last, last, write.value))
        chosen = max(self.state.chosen, append.known)
        self._set(
            self._with_notes(_changed(self.state, last=last, chosen=chosen), append), rows, history
        )
        above = [row for row in rows if row.slot > append.known]
        trimmed = self.state.trimmed if self._has("deletions") else 0
        return AppendResult(append.known, last, trimmed, above, history)

    def _accept(self, accept: Accept) -> LogPosition | None:
        state, written = self.state, accept.written
        is_here = self._is_in(accept.ballot) or (
            not self._has("this ballot") and state.votes and state.promised <= accept.ballot
        )
        has_rest = state.last >= max(written.known, written.trimmed)
        if not is_here or not (has_rest or not self._has("contiguous")):
            return None
        rows, history = self.tables.rows, self.tables.history
        if written.last > state.last:
            rows += tuple(row for row in written.rows if row.slot > state.last)
            history += written.result[len(history) : written.last]
        last = max(state.last, written.last)
        state = _changed(
            state,
            last=last,
            chosen=max(state.chosen, min(written.known, last)),
            former=state.members,
        )
        self._set(self._with_notes(state, accept), rows, history)
        return LogPosition(state.id, accept.ballot, last)

    def copy(self, ballot: int) -> PrimaryCopy | None:
        """Return the primary's state for a joining database."""
        state = self.state
        if not (state.votes and state.is_primary and state.ballot == ballot):
            return None
        return PrimaryCopy(state, self.tables.rows, self.tables.history)

    def join(self, copied: PrimaryCopy) -> LogPosition | None:
        state, primary = self.state, copied.state
        own = state if self._has("promise") else _changed(state, promised=0)
        theirs = primary if self._has("deletions") else _changed(primary, trimmed=0)
        theirs = theirs if self._has("admitted") else _changed(theirs, admits=AllNonces())
        known = retained_slot(own, theirs)
        if known is None:
            return None
        kept = known if self._has("truncate") or not known else state.last
        rows = [row for row in self.tables.rows if row.slot <= kept]
        rows += [row for row in copied.rows if row.slot > kept]
        history = self.tables.history[:kept] + copied.history[kept:]
        last = max(primary.last, kept)
        self._set(
            _changed(
                state, promised=primary.ballot, ballot=primary.ballot, last=last, is_primary=False,
                chosen=min(max(state.chosen, primary.chosen), last), votes=True,
                trimmed=state.trimmed if known else primary.trimmed,
                members=primary.members, former=primary.former,
            ),
            rows, history[:last],
        )  # fmt: skip
        self.disk = self.tables
        self.check()
        return LogPosition(state.id, primary.ballot, last)

    def _with_notes(self, state: AcceptorState, request: Append | Accept) -> AcceptorState:
        notes = dict(state.notes)
        for note in request.notes:
            previous = notes.get(note.id)
            if previous is None or (previous.ballot, previous.last) < (note.ballot, note.last):
                notes[note.id] = note
        return _changed(state, notes=notes)

    def _current_values(self) -> dict[str, str]:
        newest: dict[str, EntryRow] = {}
        for row in self.tables.rows:
            if row.key not in newest or newest[row.key].slot < row.slot:
                newest[row.key] = row
        return {key: row.value for key, row in newest.items() if row.value is not None}

    def _set(
        self, state: AcceptorState, rows: Any = None, history: History | None = None
    ) -> AcceptorState:
        tables = self.tables
        self.tables = Tables(
            state,
            tables.rows if rows is None else tuple(rows),
            tables.history if history is None else history,
        )
        return state


def _changed(state: AcceptorState, **changes: Any) -> AcceptorState:
    return msgspec.structs.replace(state, **changes)
