"""Attribute a flush to the savepoint blocks in which its objects were changed.

A session flushes its changes before its own savepoint, and discards them at the rollback. It does
neither for another savepoint, such as one on a second database. So a block may end before its
changes are sent, and a query in a block may send the changes that preceded it.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState, Session, UOWTransaction

from syncpoint.coordinator.transaction.context import get_current
from syncpoint.coordinator.transaction.savepoints import Savepoint, get_block, resume_block
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..savepoint_statements import note_write
from .savepoints import name_database
from .session_contents import list_changed

_Blocks = WeakKeyDictionary[InstanceState[Any], Savepoint | None]
_BLOCKS = "blocks of changes"
"""The key in `adapter_state` of the block in which each unflushed object was changed."""


def note_change(
    transaction: RunningTransaction, state: InstanceState[Any], *, is_new: bool
) -> None:
    """Record the caller's block. Without `is_new`, the object has earlier unflushed changes."""
    blocks: _Blocks = transaction.adapter_state.setdefault(_BLOCKS, WeakKeyDictionary())
    if is_new or not transaction.savepoints.is_unwanted(blocks.get(state)):
        blocks[state] = get_block()


def note_deletion(state: InstanceState[Any]) -> None:
    """Record the block in which an object is deleted."""
    transaction = get_current()
    if transaction is not None and transaction.savepoints.is_used:
        note_change(transaction, state, is_new=True)


def before_flush(session: Session, flush: UOWTransaction, _: object) -> None:
    """Handle the event of that name."""
    transaction = get_current()
    if transaction is None or not transaction.savepoints.is_used:
        return

    def execute() -> None:
        del flush.execute
        first, *others = _take_blocks(transaction, session) or [get_block()]
        with resume_block(first):
            flush.execute()
        for block in others:
            with resume_block(block):
                note_write(transaction.savepoints, name_database(transaction, session))

    vars(flush)["execute"] = execute


def _take_blocks(transaction: RunningTransaction, session: Session) -> list[Savepoint | None]:
    """Return the distinct blocks of a session's changes, and forget them."""
    blocks: _Blocks = transaction.adapter_state.get(_BLOCKS) or WeakKeyDictionary()
    # A change without a record precedes all savepoints, unless the session has flushed for one.
    default = get_block() if session.in_nested_transaction() else None
    changed = list_changed(session)
    found = [blocks.pop(inspect(each), default) for each in changed]
    return transaction.savepoints.list_distinct(found)
