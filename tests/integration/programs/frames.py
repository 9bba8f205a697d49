"""The model's rules for each statement: its effects, and their fate in sessions and savepoints."""

from __future__ import annotations

import re
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace

from syncpoint import ConfigurationError
from syncpoint.coordinator.transaction.context import current

from . import errors, syntax
from .calls import RunningCall
from .configuration import STOCK_DB
from .effects import (
    Circumstance,
    Effect,
    Handle,
    State,
    Transaction,
    Undecided,
)
from .grounds import Ground
from .model import Model
from .reporting import Deferred, Execution, Locked
from .savepoints import Savepoint
from .syntax import ORM, PROVIDED, SESSION, STOCK, Route
from .tenants import NO_TENANT, Setting, is_foreign, list_allowed_tenants

IMMEDIATE_FAILURES = ("bad", "conflict")
UNCOMMITTED = (State.PENDING, State.SENT)
WRITES = syntax.Write | syntax.SendThrough | syntax.EnqueueThrough | syntax.NotifyThrough
NO_WRITES = syntax.Read | syntax.Open | syntax.Catch | syntax.Raise | syntax.Concurrently
REFUSED_ROUTES = {
    Route.TWO_BINDS: Ground.OTHER_BIND,
    Route.OTHER_DATABASE: Ground.OTHER_OUTBOX,
    Route.TENANT: Ground.OTHER_OUTBOX,
    Route.USING: Ground.OTHER_ALIAS,
}
REFUSED_SAGA_ROUTES = {
    Route.TWO_BINDS: Ground.OTHER_BIND,
    Route.TENANT: Ground.OTHER_SAGA_OUTBOX,
    Route.USING: Ground.OTHER_ALIAS,
}
"""Workers read the saga outbox of every participant, so another database is a correct route."""


@dataclass(frozen=True, eq=False)
class Frame:
    """A place in the running program. The method `on_<statement>` surrounds each statement.

    Attributes:
        callers_savepoints: In a called service, the savepoints around the call.
        holds: The acquisitions of the locks around this place.
        service: The called service, if any.
        task: Identifies the task or thread, unless it is that of the transaction's function.
        is_loose: True in a task that can outlast the statement that started it.
        is_in_call: True within a transactional call, even if its transaction is suspended.
    """

    model: Model
    transaction: Transaction
    sessions: tuple = ()
    savepoints: tuple = ()
    callers_savepoints: tuple = ()
    holds: tuple = ()
    service: str = ""
    task: object = None
    is_loose: bool = False
    is_in_call: bool = False
    circumstances: frozenset = field(default_factory=frozenset)

    def at(self, number):
        return Locked(self.model.lock, self._execute(self.model.nodes[number]))

    @contextmanager
    def _execute(self, node):
        execution = Execution(self, node)
        name = re.sub(r"(?<=.)([A-Z])", r"_\1", type(node).__name__).lower()
        self._note_statement(node)
        try:
            with getattr(self, f"on_{name}")(node, execution):
                yield execution
        except Exception as error:
            self.model.note_error(node, self, error)
            raise

    def _note_statement(self, node):
        for savepoint in self.savepoints:
            savepoint.note_statement(node)
        if self.task is not None and not isinstance(node, NO_WRITES):
            self.transaction.busy_tasks.add(self.task)
            if self.is_late:
                self.model.grounds.add(Ground.RUNNING_TASK)
        if dbs := getattr(node, "db", "") or getattr(node, "dbs", ""):
            self.model.is_invalid |= (dbs == STOCK_DB) != (self.service == STOCK)

    def within(self, circumstance, **changes):
        return replace(self, circumstances=self.circumstances | {circumstance}, **changes)

    def enter_transaction(self, transaction, sessions, circumstances):
        for hold in self.holds:
            if hold.is_open:
                hold.transactions.add(transaction)
        return Frame(
            self.model,
            transaction,
            sessions,
            holds=self.holds,
            service=self.service,
            is_in_call=True,
            circumstances=circumstances,
        )

    def suspend(self):
        """Return the frame of a function that runs outside the transaction."""
        outside = self.model.outside
        return replace(self, transaction=outside, savepoints=(), callers_savepoints=(), task=None)

    @property
    def is_active(self):
        return self.transaction is not self.model.outside

    @property
    def is_late(self):
        """True in a task that has outlived the transaction's function."""
        is_running = self.task is not None and self.task not in self.transaction.finished_tasks
        return is_running and bool(self.transaction.exit)

    @property
    def enclosing_savepoints(self):
        return self.callers_savepoints + self.savepoints

    def has_suspended(self, other):
        return other.is_active and other.transaction is not self.transaction

    def is_held_by_suspended(self, handle):
        """Return True if a session belongs to a running transaction other than this one."""
        others = (each for each in self.model.transactions if each is not self.transaction)
        return any(handle in each.handles and not each.has_ended for each in others)

    # Sessions and their work.

    def find_handle(self, node):
        if node.via in PROVIDED:
            outlasts = node.via == ORM and Circumstance.IN_SERVICE not in self.circumstances
            key = (node.via, node.db, None if outlasts else self.transaction)
            handle = self.model.provided.setdefault(key, Handle(node.via, node.db))
            # `session()` returns the enlisted session, even if another task is using it.
            self.model.shares_session |= handle.is_own and handle not in self.sessions
            return handle
        handle = next((each for each in self.sessions if each.via == node.via), None)
        if handle is None:
            self.model.is_invalid = True
            return Handle(node.via, node.db)
        self.model.is_invalid |= (
            bool(handle.owner) and Circumstance.IN_REQUIRES_NEW not in self.circumstances
        )
        if isinstance(node, syntax.Commit | syntax.Rollback):
            self.model.is_invalid |= any(each.handle is handle for each in self.savepoints)
            # As in plain SQLAlchemy, this would end the transaction under its session.
            self.model.is_invalid |= bool(handle.owner) and handle not in self.transaction.handles
        if self.is_unenlisted(handle) and not isinstance(node, syntax.Enlist):
            self.model.is_invalid |= isinstance(node, syntax.Savepoint | syntax.SetTenant)
            self.model.is_invalid |= self.is_held_by_suspended(handle)
            self.transaction.unenlisted.add(handle)
            if isinstance(node, WRITES):
                self.model.grounds.add(Ground.UNENLISTED)
        return handle

    def is_unenlisted(self, handle):
        needs_enlist = self.is_active and not self.model.configuration.auto_enlist
        return needs_enlist and handle.is_own and handle.enlisted_in is not self.transaction

    def commits_by_itself(self, handle):
        """Return True if a session's changes need no `commit()` when the function returns."""
        is_strict = self.model.configuration.auto_enlist == "strict"
        return not handle.is_own or not is_strict or handle.in_block

    def send(self, effect):
        """Record that a row is on its way to the server, in this transaction."""
        handle = effect.handle
        effect.frame = self
        effect.state = State.SENT if handle.is_own else State.KEPT
        effect.details = list_allowed_tenants(
            self.model.settings, self.transaction, handle, effect.db
        )
        effect.details |= effect.earlier_tenants
        effect.tenant_circumstances = self.circumstances | (handle.owner or handle).history
        if Circumstance.IN_AFTER_COMMIT in self.circumstances:  # as after a plain commit
            effect.details.add(NO_TENANT)
        if self.task is not None:
            effect.details |= {each.tenant for each in self.model.settings}
        self.check_lateness(effect)

    def check_lateness(self, effect):
        if not self.is_late:
            return
        effect.details = None if effect.kind == "row" else effect.details
        effect.circumstances.add(Circumstance.LATE)
        effect.leave_undecided(Undecided.OUTLIVED)

    def note_other_bind(self, handle):
        """A plain record may not commit apart from a write in its session's second database."""
        sends = [each for each in handle.effects if each.subject != "row"]
        # A task that outlives a committed function continues outside its transaction.
        if "b" in handle.dbs and any(each.is_plain_send or self.is_late for each in sends):
            hides_writes = self.model.configuration.is_mysql("b")
            if hides_writes or {"a", "b"} <= {each.db for each in handle.effects}:
                self.model.grounds.add(Ground.OTHER_BIND)

    @contextmanager
    def using(self, handle, *, flushes=True, runs_sql=False, writes=False, may_fail=False):
        """Surround the use of a session, which joins the transaction and may flush first."""
        flushed = handle.list_effects(State.PENDING) if flushes else []
        is_unenlisted = handle in self.transaction.unenlisted
        if self.is_active and not is_unenlisted:
            self.transaction.handles.add(handle)
        if is_unenlisted and flushed:
            self.model.grounds.add(Ground.UNENLISTED)
        if flushed or runs_sql:
            self.transaction.senders.add(handle)
        self.note_foreign_settings(handle)
        self.note_other_bind(handle)
        origins = {each: each.frame for each in flushed}
        for effect in flushed:
            self.send(effect)
        try:
            yield
        except Exception as error:
            self.note_foreign_settings(handle)  # another task may have made one meanwhile
            handle.was_refused |= isinstance(error, ConfigurationError)
            # After a failed flush, SQLAlchemy raises before the session tries to write.
            has_tried = (writes or flushed) and not errors.reports_failed_flush(error)
            if is_unenlisted and has_tried and not self.is_late:
                self.transaction.must_abort = "a session that was not enlisted tried to write"
            if errors.is_refusal(error) and self.is_held_by_suspended(handle):
                for effect, frame in origins.items():
                    effect.frame = frame
                    effect.state = State.PENDING
            elif any(effect.tag in IMMEDIATE_FAILURES for effect in flushed):
                self.fail_flush(handle)
            elif flushed and handle.has_savepoint and isinstance(error, ConfigurationError):
                self.fail_flush(handle)  # in this mode, a failed flush undoes only its session
            elif (
                flushed
                and self.is_in_savepoint(handle)
                and errors.reports_failed_transaction(error)
            ):
                self.fail_flush(handle)
            elif not (may_fail and errors.is_planned(error)):
                self.interrupt(handle, flushed, Undecided.FAILED_SESSION)
            raise
        except BaseException:
            self.interrupt(handle, flushed, Undecided.CANCELLED)
            raise
        if is_unenlisted and (writes or flushed) and not self.is_late:
            self.model.disagree("a session that was not enlisted wrote")
        if flushed and not self.is_late:
            self.transaction.writers.add(self.task)

    def note_foreign_settings(self, handle):
        """Allow the refusal of a session that may inherit the tenant of another."""
        if any(is_foreign(each, handle) for each in self.model.settings):
            self.model.grounds.add(Ground.INHERITED_TENANT)

    def interrupt(self, handle, flushed, reason):
        """Follow an error that may have come before, during or after a flush."""
        handle.is_broken |= bool(flushed)
        is_cancelled = reason is Undecided.CANCELLED
        self.transaction.has_cancelled_statement |= is_cancelled
        early = [each for each in handle.list_effects(*UNCOMMITTED) if not each.frame.is_active]
        sent = handle.list_effects(State.SENT) if flushed or is_cancelled else []
        # The changes that a running function has made must commit, or it must abort.
        is_decided = self.is_active and not (is_cancelled or self.is_late)
        for effect in (*flushed, *sent, *early):
            is_own = effect.origin.transaction is self.transaction
            if not (effect.is_owed or (is_decided and is_own)):
                effect.leave_undecided(reason)
        for effect in flushed:
            if Circumstance.EARLY in effect.circumstances:
                effect.may_commit_alone = effect.undecided is not None

    def is_in_savepoint(self, handle):
        return any(each.handle is handle for each in self.savepoints)

    def fail_flush(self, handle):
        """Roll back the session's innermost transaction, as SQLAlchemy does."""
        handle.is_broken = True
        # That may be the savepoint of another task that uses the session.
        unended = (each for each in self.model.savepoints if not each.has_ended)
        if own := [each for each in (*unended, *self.savepoints) if each.handle is handle]:
            own[-1].is_rolled_back = True
            own[-1].has_failed_flush = True
        else:
            self.discard(handle)

    def discard(self, handle):
        if self.is_late and handle.list_effects(*UNCOMMITTED):  # it had them at the return
            self.model.grounds.add(Ground.UNFLUSHED)
        # A session that holds a record from before the call is rejected too.
        is_rejected = handle.was_refused or any(
            each.is_plain_send for each in handle.list_effects(State.SENT)
        )
        for effect in handle.list_effects(*UNCOMMITTED):
            if effect.kind != "callback":
                effect.drop()
        has_joined = handle in self.transaction.handles and not is_rejected
        self.release_settings(handle, early=not has_joined)

    def keep(self, handle):
        for effect in handle.list_effects(State.PENDING):  # a listener may have added them
            self.send(effect)
        for effect in handle.list_effects(State.SENT):
            effect.state = State.KEPT
        if not self.is_active or handle in self.transaction.unenlisted:  # a plain commit
            self.release_settings(handle, early=True)
        for setting in self.model.settings:
            if setting.handle is handle and not setting.is_early:
                setting.is_restored = False

    def release_settings(self, handle, *, early):
        for setting in self.model.settings:
            if setting.handle is handle and (early or not setting.is_early):
                setting.release()

    @contextmanager
    def producing(self, kind, execution, state=State.KEPT, **fields):
        """Surround the statement that produces an effect."""
        effect = Effect(kind, execution.tag, self, self, state, **fields)
        effect.circumstances |= self.circumstances
        self.model.effects.append(effect)
        was_late = self.is_late
        for savepoint in self.enclosing_savepoints:  # its task may have outlasted the block
            if not (savepoint.has_ended and savepoint.is_rolled_back):
                continue
            if was_late:  # it may still precede the commit, and then aborts it
                self.model.grounds.add(Ground.SAVEPOINT)
            else:
                effect.is_revoked = True
                effect.circumstances.add(Circumstance.IN_SAVEPOINT)
        self.check_lateness(effect)
        try:
            yield effect
        except Exception:
            effect.drop()
            if not was_late:  # the end of the transaction may have followed the write
                self.check_lateness(effect)
            raise
        except BaseException:
            effect.leave_undecided(Undecided.CANCELLED)
            raise
        finally:
            effect.is_finished = True
        if self.is_late:
            self.check_lateness(effect)
        else:
            self.transaction.writers.add(self.task)

    # Simple statements.

    @contextmanager
    def on_write(self, node, execution):
        handle = self.find_handle(node)
        is_deferred = node.how != "sql" and node.via != ORM
        runs_sql = node.how in ("sql", "update")
        self.transaction.has_read |= node.how == "update"
        fails_now = execution.tag in IMMEDIATE_FAILURES and not is_deferred
        if node.how == "loaded":  # the new value replaces one that has not been flushed
            for earlier in handle.list_effects(State.PENDING):
                if f"-t{node.number}." in earlier.tag:
                    earlier.drop()
        use = self.using(
            handle, flushes=runs_sql, runs_sql=runs_sql, writes=not is_deferred, may_fail=fails_now
        )
        with (
            use,
            self.producing("row", execution, State.PENDING, handle=handle, db=node.db) as effect,
        ):
            handle.effects.append(effect)
            if handle.in_block and handle.has_left_transaction and not self.is_active:
                effect.circumstances.add(Circumstance.AFTER_CALL_IN_BLOCK)
            if handle.enlisted_in is not None:
                effect.circumstances.add(Circumstance.ENLISTED)
            if is_deferred:
                effect.circumstances.add(Circumstance.UNFLUSHED)
            else:
                self.send(effect)
            try:
                yield
            except Exception as error:
                if fails_now and errors.is_planned(error):
                    self.fail_statement(node, handle)
                raise

    def fail_statement(self, node, handle):
        # PostgreSQL cannot list a failed call's reads, and such an error may have come from one.
        self.transaction.has_read |= node.failure == "conflict"
        own = [each for each in self.savepoints if each.handle is handle]
        if own and node.via == ORM and node.how != "sql":
            own[-1].is_rolled_back = True  # `save()` marks the innermost `atomic()` block
        if self.is_active and not (handle.is_own or self.transaction.open_savepoints):
            self.transaction.must_abort = "a statement failed outside any savepoint"
        may_be_plain = not self.is_active or self.is_late
        if may_be_plain and not (own or self.model.configuration.is_mysql(node.db)):
            for effect in handle.list_effects(State.SENT):
                if effect.db == node.db:  # PostgreSQL answers a plain COMMIT with a rollback
                    effect.drop()

    @contextmanager
    def on_read(self, node, _):
        rows = (each for each in self.model.effects if each.kind == "row" and each.db == node.db)
        self.transaction.has_read = True
        misses_rows = any(map(self.follows_call_of, rows))
        with self.using(self.find_handle(node), runs_sql=True):
            yield
        if misses_rows and not self.model.configuration.is_mysql(node.db):
            self.model.stale_reads.append(self)

    def follows_call_of(self, effect):
        """Return True in a called service, for prepared work of an earlier call."""
        call = effect.frame.transaction
        is_sibling = call.caller is not None and call.caller is self.transaction.caller
        is_prepared = call.committed and effect.state is State.KEPT and not effect.undecided
        return bool(self.service) and is_sibling and is_prepared

    def on_flush(self, node, _):
        handle = self.find_handle(node)
        return self.using(handle) if handle.list_effects(State.PENDING) else nullcontext()

    @contextmanager
    def on_set_tenant(self, node, _):
        handle = self.find_handle(node)
        setting = Setting(f"é{node.number}", handle, node.db, self.transaction, not self.is_active)
        setting.task = self.task
        with self.using(handle, runs_sql=True):
            self.model.settings.append(setting)
            yield
        setting.has_run = True
        is_autocommit = node.via == ORM and not (self.is_active or self.savepoints)
        setting.binds_owner = not is_autocommit
        setting.binds_others = self.is_active
        has_own_settings = handle.is_sqlalchemy and bool(self.model.configuration.auto_enlist)
        setting.is_restored = setting.is_early or handle.is_session or has_own_settings
        for effect in self.model.effects:  # other tasks may be writing
            if effect.kind == "row" and effect.details and effect.frame.task is not None:
                effect.details.add(setting.tenant)

    @contextmanager
    def on_commit(self, node, _):
        handle = self.find_handle(node)
        with self.using(handle):
            yield
        self.keep(handle)
        if self.is_active and handle not in self.transaction.senders:
            handle.history.add(Circumstance.AFTER_EMPTY_COMMIT)

    @contextmanager
    def on_rollback(self, node, _):
        handle = self.find_handle(node)
        try:
            yield
        finally:
            self.discard(handle)

    @contextmanager
    def on_enlist(self, node, _):
        handle = self.find_handle(node)
        self.transaction.unenlisted.discard(handle)
        # Such a session cannot be enlisted, so it still holds its record after the abort.
        if any(each.is_plain_send for each in handle.list_effects(State.SENT)):
            self.model.grounds.add(Ground.UNCOMMITTED_RECORD)
        with self.using(handle, flushes=False):
            yield
        handle.enlisted_in = self.transaction
        if handle.is_session:  # `session()` now returns it
            self.model.provided.setdefault((SESSION, node.db, self.transaction), handle)

    def on_send(self, node, execution):
        return self.producing("record", execution, db="a", details={syntax.HEADERS[node.header]})

    def on_send_through(self, node, execution):
        return self.sending_through(node, self.on_send(node, execution))

    def on_enqueue_through(self, node, execution):
        return self.sending_through(node, self.producing("saga", execution, db=node.db))

    def on_notify_through(self, node, execution):
        return self.sending_through(node, self.producing("event", execution, db=node.db))

    @contextmanager
    def sending_through(self, node, producing):
        """The record, saga or event is a write of its session, also in a global transaction."""
        handle = self.find_handle(node)
        had_joined = handle in self.transaction.handles
        try:
            with self.using(handle, flushes=False, writes=True), producing as effect:
                effect.kind = f"{'joined' if self.is_active else 'plain'} {effect.kind}"
                yield
        except ConfigurationError as error:
            if "without a single bind" in str(error) and not had_joined:  # it stays untouched
                self.transaction.handles.discard(handle)
            raise
        if handle.is_own:
            effect.handle = handle
            effect.state = State.SENT
            handle.effects.append(effect)

    @contextmanager
    def on_routed_send(self, node, execution):
        """The row and the record are both stored, or the statement raises and neither is."""
        if ground := (REFUSED_SAGA_ROUTES if node.is_saga else REFUSED_ROUTES).get(node.route):
            self.model.grounds.add(ground)
        row_db = "b" if node.route in (Route.OTHER_DATABASE, Route.USING) else "a"
        kind = "routed saga" if node.is_saga else "routed record"
        with (
            self.producing("row", execution, db=row_db),
            self.producing(kind, execution, db="a") as sent,
        ):
            sent.tag = f"saga-{execution.tag}" if node.is_saga else f"record {execution.tag}"
            yield
        if ground:
            self.model.disagree(f"accepted {node.route}")

    def on_enqueue(self, _, execution):
        return self.reaching_saga("saga", execution)

    def on_notify(self, _, execution):
        return self.reaching_saga("event", execution)

    @contextmanager
    def reaching_saga(self, kind, execution):
        """Surround a start or an event, which a plain `atomic()` block must reject."""
        is_in_atomic = any(each.handle.via == ORM for each in self.savepoints)
        try:
            with self.producing(kind, execution):
                yield
        finally:
            if is_in_atomic and (self.is_late or not self.is_active):
                self.model.grounds.add(Ground.PLAIN_ATOMIC)
        if is_in_atomic and not self.is_active:
            self.model.disagree(f"a plain atomic() block accepted the {kind}")

    def on_raise(self, *_):
        return nullcontext()

    on_catch = on_concurrently = on_raise

    # Blocks.

    @contextmanager
    def on_open(self, node, execution):
        handle = Handle(node.variable, node.dbs, in_block=node.begins)
        handle.has_savepoint = node.has_savepoint
        if len(node.dbs) > 1:
            handle.history.add(Circumstance.TWO_DATABASES)
        bound = (Handle(node.connection_variable, node.dbs, handle),) if node.is_bound else ()
        inner = replace(self, sessions=(*self.sessions, handle, *bound))
        if node.listens:
            listener = Effect("callback", execution.tag, self, self, State.SENT, handle)
            listener.is_finished = True
            handle.effects.append(listener)
            self.model.effects.append(listener)
        block_end = Deferred()

        @contextmanager
        def enter_body():
            yield inner
            if node.begins:
                block_end.enter(inner.using(handle) if handle.effects else nullcontext())
            elif self.model.configuration.has_send_checks:
                block_end.enter(self.closing_with_records((handle, *bound)))

        execution.enter_body = enter_body
        try:
            with block_end:
                yield
            if node.begins and not handle.is_broken:
                self.keep(handle)
        except BaseException:
            if node.begins:
                self.discard(handle)
            raise
        finally:
            for each in (handle, *bound):
                self.close(each)

    @contextmanager
    def closing_with_records(self, handles):
        """Surround the end of a block, which must raise if that discards a plain record."""
        sent = [effect for each in handles for effect in each.list_effects(State.SENT)]
        records = [each for each in sent if each.is_plain_send]
        # A task that outlives a committed function continues outside its transaction.
        if records or (self.is_late and any(each.kind.startswith("joined ") for each in sent)):
            self.model.grounds.add(Ground.UNCOMMITTED_RECORD)
        yield
        is_decided = not (self.is_active or any(each.is_broken for each in handles))
        if is_decided and any(not each.undecided for each in records):
            self.model.disagree(f"a session discarded a {records[0].subject} in silence")

    def close(self, handle):
        handle.in_block = False
        keeps_writes = handle in self.transaction.handles and self.commits_by_itself(handle)
        if keeps_writes and not (self.is_late or handle.is_broken):
            for effect in handle.list_effects(State.PENDING):
                self.send(effect)
        for effect in handle.list_effects(State.SENT):
            if effect.kind == "callback":
                effect.drop()
                if keeps_writes:
                    effect.leave_undecided(Undecided.UNCOMMITTED_LISTENER)
            elif keeps_writes and not self.is_late:
                effect.state = State.KEPT
        if keeps_writes and self.is_late:
            for effect in handle.list_effects(*UNCOMMITTED):
                if effect.frame.transaction is handle.enlisted_in:
                    effect.leave_undecided(Undecided.OUTLIVED)  # the commit may be in progress
        self.discard(handle)

    @contextmanager
    def on_savepoint(self, node, execution):
        handle = self.find_handle(node)
        earlier = {*self.model.settings, *filter(is_on_server, self.model.effects)}
        finished_settings = {each for each in self.model.settings if each.has_run}
        savepoint = Savepoint(handle, self, earlier, finished_settings)
        inner = replace(self, savepoints=(*self.savepoints, savepoint))
        unflushed = handle.list_effects(State.PENDING)
        was_broken = handle.is_broken
        block_start = Deferred()
        block_end = Deferred()
        has_begun = False

        @contextmanager
        def enter_body():
            nonlocal has_begun
            block_start.leave()
            has_begun = True
            earlier.update(self.model.settings, unflushed)
            yield inner
            savepoint.has_returned = True
            block_end.enter(inner.using(handle, flushes=not savepoint.has_failed_flush))

        execution.enter_body = enter_body
        self.model.savepoints.append(savepoint)
        self.transaction.open_savepoints += 1
        is_cancelled = False
        try:
            with block_start, block_end:
                block_start.enter(self.using(handle))
                yield
        except BaseException as error:
            savepoint.is_rolled_back = has_begun
            if savepoint.has_returned and errors.reports_failed_transaction(error):
                # SQLAlchemy sends no ROLLBACK TO after a failed RELEASE, so nothing can commit.
                self.model.grounds.add(Ground.SAVEPOINT)
            is_cancelled = not isinstance(error, Exception)
            self.transaction.has_cancelled_statement |= is_cancelled  # perhaps its rollback
            raise
        finally:
            self.transaction.open_savepoints -= 1
            savepoint.has_ended = True
            if savepoint.is_rolled_back:
                handle.is_broken = was_broken
                savepoint.roll_back(is_cancelled)
            if not self.is_active:
                self.release_settings(handle, early=True)

    def on_lock(self, _, execution):
        execution.enter_body = lambda: self.holding(execution.tag)
        return nullcontext()

    @contextmanager
    def holding(self, name):
        """Surround the code that runs under a lock, and yield its frame."""
        hold = self.model.add_hold(name)
        try:
            yield replace(self, holds=(*self.holds, hold))
        finally:
            hold.is_open = False

    def on_task(self, node, execution):
        parent = next(
            each for each in self.model.nodes.values() if node in getattr(each, "body", ())
        )
        is_loose = self.is_loose or parent.how != "group"
        task = object()

        @contextmanager
        def enter_body():
            try:
                yield self.within(Circumstance.IN_TASK, task=task, is_loose=is_loose)
            finally:
                self.transaction.finished_tasks.add(task)

        execution.enter_body = enter_body
        return nullcontext()

    def on_before_commit(self, _, execution):
        @contextmanager
        def enter_body():
            for handle in self.transaction.handles:
                for effect in handle.list_effects(State.PENDING):
                    if not self.commits_by_itself(handle):  # the callback's flush may be too late
                        self.model.grounds.add(Ground.UNFLUSHED)
                    effect.earlier_tenants |= list_allowed_tenants(
                        self.model.settings, self.transaction, handle, effect.db
                    )
            try:
                yield self.within(Circumstance.IN_CALLBACK, savepoints=())
            except Exception:
                self.transaction.must_abort = "a before_commit callback raised"
                raise

        execution.enter_body = enter_body
        return nullcontext()

    on_listener = on_before_commit

    def on_after_commit(self, node, execution):
        def enter_body():
            caller = replace(self.transaction.opener, sessions=(), is_in_call=True)
            if current() is None:
                caller = caller.suspend()
            return nullcontext(caller.within(Circumstance.IN_AFTER_COMMIT))

        execution.enter_body = enter_body
        return self.producing("callback", execution, db=node.db)

    # Transactions.

    @contextmanager
    def on_call_service(self, node, execution):
        self.model.is_invalid |= not self.is_active
        call = Transaction(caller=self.transaction)
        inner = replace(
            self.enter_transaction(call, (), self.circumstances),
            callers_savepoints=self.savepoints,
            service=node.service,
        )

        @contextmanager
        def enter_body():
            try:
                yield inner.within(Circumstance.IN_SERVICE)
                call.committed = not node.refuses
            finally:
                inner.end_transaction()

        execution.enter_body = enter_body
        self.model.transactions.append(call)
        is_cancelled = False
        try:
            yield
        except BaseException as error:
            is_cancelled = not isinstance(error, Exception)
            raise
        finally:
            for effect in self.model.effects:
                if effect.frame.transaction is call and is_cancelled:
                    effect.leave_undecided(Undecided.CANCELLED)
                if effect.frame.transaction is call and self.is_late:
                    self.check_lateness(effect)

    @contextmanager
    def on_call(self, node, execution):
        call = RunningCall(self, node, execution.tag)
        execution.enter_body = call.enter_body
        try:
            yield
        except BaseException as error:
            call.end(error)
            raise
        call.end(None)

    def end_transaction(self):
        """Commit or discard the remaining changes of the transaction's sessions."""
        transaction = self.transaction
        transaction.has_ended = True
        self.check_unflushed_changes()
        for handle in transaction.handles:
            handle.has_left_transaction = True
            if not transaction.committed and handle not in transaction.senders:
                handle.history.add(Circumstance.AFTER_EARLY_ABORT)
            is_held = self.is_held_by_suspended(handle)
            is_kept = transaction.committed and self.commits_by_itself(handle)
            for effect in handle.list_effects(*UNCOMMITTED):
                is_early = not effect.frame.is_active
                if self.has_suspended(effect.frame) or (is_early and is_held):
                    continue
                if effect.frame.is_late:  # its task may still flush or commit it
                    effect.leave_undecided(Undecided.OUTLIVED)
                    if not transaction.committed:  # the abort may have discarded it
                        effect.leave_undecided(Undecided.FAILED_SESSION)
                elif is_kept:
                    if effect.state is State.PENDING:
                        self.send(effect)
                    effect.state = State.KEPT
                else:
                    effect.drop()

    def check_unflushed_changes(self):
        """Require an abort if the commit would leave out changes that a session still has."""
        transaction = self.transaction
        for handle in transaction.handles | transaction.unenlisted:
            if handle in transaction.handles and self.commits_by_itself(handle):
                if handle.is_broken and handle.list_effects(State.PENDING):  # it cannot flush them
                    self.model.grounds.add(Ground.UNFLUSHED)
                continue
            if any(each.frame.is_late for each in handle.list_effects(State.SENT)):
                self.model.grounds.add(Ground.UNFLUSHED)  # its task's flush may be unfinished
            for effect in handle.list_effects(State.PENDING):
                self.model.grounds.add(Ground.UNFLUSHED)
                is_own = effect.frame.transaction is transaction
                if is_own and not (effect.undecided or effect.frame.is_late):
                    transaction.must_abort = "a session had unflushed changes"


def is_on_server(effect):
    return effect.is_finished and effect.state is not State.PENDING
