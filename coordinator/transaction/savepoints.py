"""`SavepointLedger`: detects a savepoint's rollback that undid less or more than its block.

A savepoint covers one database, and everything that was sent there after it. Its *block* is the
code that runs in its context until it ends, including the tasks and threads that start there. A
rollback makes the block's work *unwanted*, and has *undone* what the savepoint covers. Work that
ends up as only one of the two aborts the transaction.

That is checked after the body returns, because an enclosing savepoint may supply the other half,
and because the caller must get an exception that leaves the function. A query's call of a function
is work only if that function writes. Its database is asked only if the answer matters.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol
from weakref import ref

from ..runtime.callers import get_runner

_innermost: ContextVar[Savepoint | None] = ContextVar("syncpoint_savepoint", default=None)


class FunctionInspector(Protocol):
    """An open branch whose queries can call functions."""

    async def find_writing_functions(self, names: set[str]) -> set[str]:
        """Return those that may have written in the branch. Call it after the body has returned."""


class SavepointLedger:
    """The open savepoints of one transaction, and the work since them. Thread-safe.

    Equal work is merged, so the size depends only on the open savepoints.
    """

    is_used = False
    """False until the first savepoint. Earlier work need not be noted."""
    _mismatch: _Work | None = None
    """The first work that no open savepoint can correct."""

    def __init__(self) -> None:
        self._open: list[Savepoint] = []
        self._lock = threading.Lock()
        self.rollbacks: dict[str, int] = {}
        """The number of rollbacks to a savepoint so far, by database."""
        self._mismatched_calls: dict[_Work, None] = {}
        """Like `_mismatch`, for the calls of functions that may only read."""
        self.inspectors: dict[str, ref[FunctionInspector]] = {}
        """The branch of each database. It may refer to the transaction."""

    def enter_block(self) -> Savepoint:
        """Begin a block whose savepoints are sent later, or never. End it with `leave_block`."""
        with self._lock:
            return self._add("", None, has_block=True)

    def leave_block(self, block: Savepoint, rolled_back_on: str | None) -> None:
        """End the result of `enter_block`. If it was rolled back, name its database."""
        with self._lock:
            index = len(self._open) - 1
            while self._open[index] is not block:
                index -= 1
            if rolled_back_on is not None:
                block.database = rolled_back_on
                self._mark_work(index)
            self._close(index)

    def set_savepoint(self, database: str, name: str, *, has_block: bool = True) -> None:
        """Record SAVEPOINT. Without `has_block`, it makes no work unwanted."""
        with self._lock:
            self._add(database, name, has_block=has_block)

    def release(self, database: str, name: str) -> None:
        """Record RELEASE SAVEPOINT."""
        with self._lock:
            if (index := self._unwind(database, name)) is not None:
                self._close(index)

    def roll_back(self, database: str, name: str, *, stays_open: bool) -> None:
        """Record ROLLBACK TO SAVEPOINT. With `stays_open`, a new block begins under that name."""
        with self._lock:
            self.rollbacks[database] = self.rollbacks.get(database, 0) + 1
            if (index := self._unwind(database, name)) is None:
                return
            has_block = self._open[index].has_block
            self._open[index].is_rolled_back = True
            self._mark_work(index)
            self._close(index)
            if stays_open:
                self._add(database, name, has_block=has_block)

    def withdraw(self, database: str, name: str) -> None:
        """Record a rollback whose sender has made sure that it undoes only its own work."""
        with self._lock:
            self.rollbacks[database] = self.rollbacks.get(database, 0) + 1
            if (index := self._unwind(database, name)) is not None:
                for each in self._open[index:]:
                    each.work = {work: None for work in each.work if work.database != database}

    def note_work(self, description: str, database: str | None = None, *, hint: str = "") -> None:
        """Record work of the calling context, which the savepoints of `database` can undo.

        `hint` is appended to the error if a savepoint cannot undo the work.
        """
        if self.is_used:
            with self._lock:
                block, unwanted_by = self._find_block(_innermost.get())
                self._keep(len(self._open), _Work(description, database, hint, block, unwanted_by))

    def note_call(self, database: str, function: str) -> None:
        """Record that a query of the calling context calls a function, which may write."""
        description = f"a write to {database} by {function}()"
        with self._lock:
            block, unwanted_by = self._find_block(_innermost.get())
            work = _Work(description, database, "", block, unwanted_by, function=function)
            self._keep(len(self._open), work)

    async def inspect_calls(self) -> None:
        """Let `find_problem` consider the calls that would be a problem if they have written."""
        with self._lock:
            pending = (work for each in self._open for work in each.work if work.is_mismatched)
            calls = [work for work in (*self._mismatched_calls, *pending) if work.function]
        for database, reference in list(self.inspectors.items()):
            own = {work.function: work for work in calls if work.database == database}
            if own and (branch := reference()) is not None:
                for function in sorted(await branch.find_writing_functions(set(own))):
                    self._mismatch = self._mismatch or own[function]

    def is_in_block(self) -> bool:
        """Return True if the calling context belongs to an open or rolled-back block."""
        with self._lock:
            return any(self._find_block(_innermost.get()))

    def is_open(self, database: str, name: str) -> bool:
        """Return True if the server still has a savepoint."""
        with self._lock:
            return any((each.database, each.name) == (database, name) for each in self._open)

    def list_open(self, database: str) -> list[Savepoint]:
        """Return the savepoints whose rollback would undo a statement that is sent now."""
        with self._lock:
            return [each for each in self._open if each.database == database and each.name]

    def is_unwanted(self, block: Savepoint | None) -> bool:
        """Return True if a result of `get_block` has been rolled back since."""
        with self._lock:
            return bool(self._find_block(block)[1])

    def list_distinct(self, blocks: Iterable[Savepoint | None]) -> list[Savepoint | None]:
        """Return one of each group of results of `get_block` whose work now has the same fate."""
        with self._lock:
            return list({self._find_block(block): block for block in blocks}.values())

    def find_problem(self) -> str | None:
        """Return why the transaction must not commit as it is now, or None."""
        with self._lock:
            pending = (work for each in self._open for work in each.work if work.is_mismatched)
            work = self._mismatch or next((work for work in pending if not work.function), None)
        if work is None:
            return None
        if work.is_undone:
            return (
                f"a savepoint on {work.database} was rolled back, which also undid "
                f"{work.description} from outside its block: run the block before or after other "
                "tasks and threads, or start them inside it, and flush other sessions before it"
            )
        if work.database == work.unwanted_by:
            return (
                f"a savepoint on {work.database} was rolled back, but did not cover "
                f"{work.description} in its block: move that out of the block, or finish the "
                "block's tasks and flushes inside it. In begin_nested(), call session.connection() "
                "first"
            )
        alternative = f"give it a savepoint on {work.database} too, " if work.database else ""
        return (
            f"a savepoint on {work.unwanted_by} was rolled back, but cannot undo "
            f"{work.description} in its block: do that after the block has succeeded, "
            f"{alternative}or let the exception abort the transaction{work.hint}"
        )

    def _add(self, database: str, name: str | None, *, has_block: bool) -> Savepoint:
        self.is_used = True
        savepoint = Savepoint(ref(self), database, name, has_block, id(get_runner()))
        if has_block:
            parent = _innermost.get()
            savepoint.unwanted_by = self._find_block(parent)[1]
            # The open blocks of a suspended transaction stay in the chain.
            while parent is not None and not (parent.is_open and parent.ledger()):
                parent = parent.parent
            savepoint.parent = parent
            _innermost.set(savepoint)
        self._open.append(savepoint)
        return savepoint

    def _find_block(self, block: Savepoint | None) -> tuple[Savepoint | None, str]:
        """Return the first open block in a chain, and the `unwanted_by` of work in that chain."""
        unwanted_by = ""
        while block is not None:
            if block.ledger() is self:
                unwanted_by = unwanted_by or block.unwanted_by
                if block.is_open:
                    break
            block = block.parent
        return block, unwanted_by

    def _unwind(self, database: str, name: str) -> int | None:
        """Return a savepoint's index, and close its database's later ones, as the server does."""
        later: list[int] = []
        for index in reversed(range(len(self._open))):
            savepoint = self._open[index]
            if savepoint.database == database and savepoint.name is not None:
                if savepoint.name == name:
                    for each in later:
                        self._close(each)
                    return index
                later.append(index)
        return None

    def _mark_work(self, index: int) -> None:
        """Apply the rollback of an open savepoint to the work since it."""
        savepoint, *later = self._open[index:]
        inner = {savepoint}
        for each in later:
            if self._find_block(each.parent)[0] in inner:
                inner.add(each)
        # If another task has set the savepoint for this one, no context marks its block.
        is_marked = self._find_block(_innermost.get())[0] in inner
        for each in (savepoint, *later):
            marked = []
            for work in each.work:
                if savepoint.name is not None and work.database == savepoint.database:
                    work = work._replace(is_undone=True)
                if savepoint.has_block and (work.block in inner or not is_marked):
                    work = work._replace(unwanted_by=work.unwanted_by or savepoint.database)
                marked.append(work)
            each.work = dict.fromkeys(marked)
        if is_marked and savepoint.runner == id(get_runner()):
            self._abandon(savepoint, inner)

    def _abandon(self, block: Savepoint, inner: set[Savepoint]) -> None:
        """Leave a rolled-back block. The later work of tasks that it has started is unwanted."""
        if not block.unwanted_by and self._find_block(_innermost.get())[0] is block:
            _innermost.set(block.parent)
        for each in inner:
            if each is block or each.runner != block.runner:
                each.unwanted_by = each.unwanted_by or block.database

    def _close(self, index: int) -> None:
        """Remove an open savepoint, and pass its work on to the enclosing ones."""
        savepoint = self._open.pop(index)
        outer = self._find_block(savepoint.parent)[0]

        def move(work: _Work) -> _Work:
            return work._replace(block=outer) if work.block is savepoint else work

        for later in self._open[index:]:
            if self._find_block(later.parent)[0] is savepoint:
                later.parent = savepoint.parent
            later.work = dict.fromkeys(map(move, later.work))
        for work in savepoint.work:
            self._keep(index, move(work))
        savepoint.work = {}
        savepoint.is_open = False

    def _keep(self, count: int, work: _Work) -> None:
        """Store work that follows the first `count` open savepoints, or check it if none."""
        if count:
            self._open[count - 1].work[work] = None
        elif work.is_mismatched and work.function:
            self._mismatched_calls[work] = None
        elif work.is_mismatched:
            self._mismatch = self._mismatch or work


@dataclass(eq=False, slots=True)
class Savepoint:
    """A savepoint, its block, or both. A context may keep it, but not its transaction."""

    ledger: ref[SavepointLedger]
    database: str
    name: str | None
    """Its name on the server, or None if it is only a block."""
    has_block: bool
    runner: int
    """The id of the task or thread that has set it."""
    parent: Savepoint | None = None
    """The enclosing block."""
    is_open: bool = True
    is_rolled_back: bool = False
    """True if the server has rolled back to this very savepoint."""
    unwanted_by: str = ""
    """If the contexts that are still in it have outlived a rolled-back block, its database."""
    work: dict[_Work, None] = field(default_factory=dict)
    """The work between this savepoint and the next open one, as an ordered set."""


class _Work(NamedTuple):
    description: str
    database: str | None
    hint: str
    block: Savepoint | None
    """The innermost open block to which it belongs."""
    unwanted_by: str
    """The database of the first of its blocks that was rolled back, if any."""
    is_undone: bool = False
    function: str = ""
    """If it is only the call of a function that may write, the name of that function."""

    @property
    def is_mismatched(self) -> bool:
        return self.is_undone != bool(self.unwanted_by)


def get_block() -> Savepoint | None:
    """Return the caller's place among the blocks, for work that is sent later."""
    return _innermost.get()


@contextmanager
def resume_block(block: Savepoint | None) -> Iterator[None]:
    """Attribute the caller's work to an earlier result of `get_block`."""
    token = _innermost.set(block)
    try:
        yield
    finally:
        _innermost.reset(token)
