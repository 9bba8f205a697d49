"""The model's rule for savepoints: a rollback removes the work of its block, and nothing else.

Syncpoint may abort instead, but only if the block's own databases could not achieve that.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from . import syntax
from .effects import Circumstance, Handle, State, Undecided
from .grounds import Ground


@dataclass(eq=False)
class Savepoint:
    """One execution of a savepoint's block.

    Attributes:
        opener: The frame around the block.
        earlier: The settings and effects that had reached a server when the block began.
        finished_settings: The settings that are certain to precede its SAVEPOINT.
        contents: Descriptions of the block's statements that are not on its databases.
        has_returned: True once its body has ended without an exception.
    """

    handle: Handle
    opener: object
    earlier: set
    finished_settings: set
    contents: set = field(default_factory=set)
    is_rolled_back: bool = False
    has_failed_flush: bool = False
    has_returned: bool = False
    has_ended: bool = False

    def note_statement(self, node):
        """Describe a statement of the block for the campaign's counts."""
        match node:
            case syntax.CallService(refuses=True):
                self.contents.add("a refusing service")
            case syntax.CallService():
                writes = any(isinstance(each, syntax.Write) for each in syntax.walk(node))
                self.contents.add("a writing service" if writes else "a read-only service")
            case syntax.Enqueue():
                self.contents.add("a saga")
            case syntax.Notify():
                self.contents.add("an event")
            case syntax.Write() if node.db not in self.handle.dbs:
                self.contents.add("a write to another database")
            case syntax.Read() if node.db not in self.handle.dbs:
                self.contents.add("a read of another database")

    def roll_back(self, is_cancelled):
        """Apply the rollback to the settings and the effects since the block began."""
        self._release_settings()
        if self._covers_savepoint_of_other_task():
            self.opener.model.grounds.add(Ground.SAVEPOINT)
        for effect in self.opener.model.effects:
            if effect in self.earlier:
                continue
            if effect.kind == "callback":
                self._remove_callback(effect)
            elif self in effect.origin.enclosing_savepoints:
                self._revoke(effect, is_cancelled)
            elif self._may_disturb(effect):
                effect.circumstances.add(Circumstance.DURING_OTHER_SAVEPOINT)
                self.opener.model.grounds.add(Ground.SAVEPOINT)
                if self.opener.is_late:  # it may be a plain transaction, which cannot abort
                    effect.leave_undecided(Undecided.OUTLIVED)

    def _covers_savepoint_of_other_task(self):
        """Return True if another task's session has set one since, which the rollback may end."""
        savepoints = self.opener.model.savepoints
        return any(
            later.opener.task is not self.opener.task
            and later.opener.transaction is self.opener.transaction
            and is_other_session(later.handle, self.handle)
            and set(later.handle.dbs) & set(self.handle.dbs)
            for later in savepoints[savepoints.index(self) + 1 :]
        )

    def _release_settings(self):
        owner = self.handle
        transaction = self.opener.transaction
        for handle in transaction.handles:
            handle.history.add(
                Circumstance.AFTER_SAVEPOINT
                if handle is owner or not owner.is_sqlalchemy
                else Circumstance.AFTER_OTHER_SAVEPOINT
            )
        for setting in self.opener.model.settings:
            if setting.transaction is not transaction or setting.db not in owner.dbs:
                continue
            is_foreign = is_other_session(setting.handle, owner)
            is_concurrent = setting.task is not self.opener.task
            if is_foreign and is_concurrent and setting not in self.finished_settings:
                self.opener.model.grounds.add(Ground.SAVEPOINT)  # it may undo that task's statement
            if setting in self.earlier:
                continue
            if is_foreign:
                setting.binds_others = False
            else:
                setting.release()

    def _remove_callback(self, effect):
        """Follow Django, whose `atomic()` discards the `on_commit` callbacks of its database."""
        is_own = self.handle.via == syntax.ORM and effect.db == self.handle.dbs
        if is_own and self in effect.origin.savepoints:
            effect.circumstances.add(Circumstance.IN_SAVEPOINT)
            effect.drop()

    def _revoke(self, effect, is_cancelled):
        """Require that work of the block is not stored."""
        is_pending = effect.state is State.PENDING
        if is_pending and effect.handle is self.handle and self.has_failed_flush:
            return  # it was added after the rollback, as in plain SQLAlchemy
        if is_cancelled and self.has_returned:  # the savepoint may have been released
            effect.leave_undecided(Undecided.CANCELLED)
            self.opener.model.grounds.add(Ground.SAVEPOINT)
            return
        is_covered = self._covers(effect)
        if not (is_covered or self.opener.is_active):  # a plain savepoint has only its database
            return
        effect.circumstances.add(Circumstance.IN_SAVEPOINT)
        if self.opener.is_late:  # the commit may have preceded the rollback
            effect.leave_undecided(Undecided.OUTLIVED)
            if is_covered:
                effect.drop()
            return
        effect.is_revoked = True
        if not is_covered:
            effect.circumstances.add(Circumstance.ELSEWHERE)
            # Only on PostgreSQL can a service tell that its own savepoint has undone the write.
            is_mysql = self.opener.model.configuration.is_mysql(effect.db)
            is_called = effect.frame.transaction is not self.opener.transaction
            if is_called and (is_mysql or not effect.is_undone):
                self.opener.model.grounds.add(Ground.SAVEPOINT)
        elif self._is_sure_to_undo(effect):
            effect.is_undone = True
            effect.drop()
        else:
            if is_pending:  # the session discards it, whichever savepoints the server has
                effect.drop()
            self.opener.model.grounds.add(Ground.SAVEPOINT)

    def _covers(self, effect):
        """Return True for work on the connection of the savepoint, or in its own session."""
        if effect.state is State.PENDING:
            return effect.handle is self.handle
        is_local = effect.frame.transaction is self.opener.transaction
        return is_local and bool(effect.db) and effect.db in self.handle.dbs

    def _is_sure_to_undo(self, effect):
        """Return False for work that may have missed the savepoint, or is another session's."""
        owner = self.handle
        frame = effect.frame
        if frame.is_loose and frame.task is not self.opener.task:
            return False
        # A session sends its SAVEPOINT only when it first needs the connection.
        inner = (
            frame.savepoints[frame.savepoints.index(self) + 1 :] if self in frame.savepoints else ()
        )
        users = (effect.handle, *(each.handle for each in inner))
        return not any(is_other_session(user, owner) for user in users)

    def _may_disturb(self, effect):
        """Return True for other work that was sent on the savepoint's database, or in its block."""
        if effect.state is State.PENDING:
            return False
        return self._covers(effect) or self in effect.frame.enclosing_savepoints


def is_other_session(writer, owner):
    """Return True for two different sessions or connections of SQLAlchemy."""
    return (
        writer is not None and writer is not owner and writer.is_sqlalchemy and owner.is_sqlalchemy
    )
