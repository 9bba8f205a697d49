"""The model's rules for a transactional function: propagation, attempts and the outcome."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext

from syncpoint import Outcome, SagaCompensated
from syncpoint.coordinator.transaction.context import current
from syncpoint.coordinator.transaction.retries import is_retryable

from .effects import (
    Circumstance,
    State,
    Transaction,
    Undecided,
)
from .grounds import Ground
from .syntax import ORM

JOINING = ("required", "supports", "mandatory")
STARTING = ("required", "requires_new")


class RunningCall:
    """One call of a transactional function, with all its attempts."""

    def __init__(self, frame, node, lock_name):
        self.frame = frame
        self.node = node
        self.lock_name = lock_name
        self.model = frame.model
        self.attempts = []
        self.is_outermost = not frame.is_in_call
        self.early_changes = [
            effect
            for handle in frame.sessions
            for effect in handle.list_effects(State.PENDING)
            if not effect.frame.is_active
        ]

    def enter_body(self):
        frame = self.frame
        real = current()
        propagation = self.node.propagation
        joins = frame.is_active and propagation in JOINING
        if frame.is_late and joins:  # the transaction may have ended, so that the call starts one
            joins = real is None or real is frame.transaction.real
        if joins:
            return self._join()
        if propagation in STARTING:
            return self._run_attempt(real)
        return nullcontext(frame.suspend())

    @contextmanager
    def _join(self):
        transaction = self.frame.transaction
        is_late = self.frame.is_late
        transaction.joined_functions += not is_late
        try:
            yield self.frame
        except BaseException:
            if not transaction.exit:
                transaction.must_abort = "a function that had joined raised"
            raise
        finally:
            transaction.joined_functions -= not is_late

    @contextmanager
    def _run_attempt(self, real):
        if not self.attempts or self.attempts[-1].transaction.real is not real:
            self._begin_attempt(real)  # the records of a batch share one
        inner = self.attempts[-1]
        transaction = inner.transaction
        transaction.exit = ""
        transaction.runs += 1
        try:
            yield inner
        except BaseException:
            transaction.exit = "raised"
            transaction.must_abort = "its function raised"
            raise
        transaction.exit = "returned"
        if transaction.busy_tasks - transaction.finished_tasks:
            self.model.grounds.add(Ground.RUNNING_TASK)

    def _begin_attempt(self, real):
        frame = self.frame
        transaction = Transaction(real, frame)
        circumstances = frame.circumstances
        if frame.is_active:
            circumstances |= {Circumstance.IN_REQUIRES_NEW}
            for handle in frame.sessions:
                handle.history.add(Circumstance.AFTER_REQUIRES_NEW)
        if self.attempts:
            is_own = self.node.retry == "loop"
            circumstances |= {Circumstance.IN_OWN_RETRY if is_own else Circumstance.IN_RETRY}
            self._owe_early_changes()
        if frame.is_late and self.node.propagation == "required":
            transaction.caller = frame.transaction
        inner = frame.enter_transaction(transaction, frame.sessions, circumstances)
        if self.node.has_lock:
            self.model.add_hold(self.lock_name).transactions.add(transaction)
        self.attempts.append(inner)
        self.model.transactions.append(transaction)
        for effect in self.early_changes:
            effect.circumstances.add(Circumstance.EARLY)

        def end(outcome):
            with self.model.lock:
                transaction.committed = outcome is Outcome.COMMITTED
                # One that ends during the `before_commit` callbacks is still in time.
                if transaction.joined_functions:
                    transaction.must_abort = "a function that had joined was still running"
                running_writers = transaction.writers - transaction.finished_tasks - {None}
                if running_writers:
                    transaction.must_abort = "a task that had written was still running"
                inner.end_transaction()

        real.after_end(end, first=True)

    def _owe_early_changes(self):
        """Expect the changes from before the call in a retry too, unless they have committed."""
        if self.node.is_repeated:  # the application may have ignored a final error
            return
        for effect in self.early_changes:
            is_discarded = effect.expect() is not True and effect.state is not State.PENDING
            if is_discarded and not effect.is_forfeited:
                effect.state = State.PENDING
                effect.frame = self.frame
                effect.is_owed = True
                effect.circumstances.add(Circumstance.IN_RETRY)

    def end(self, error):
        """Compare the call's result with the outcomes of its attempts."""
        node = self.node
        transactions = [each.transaction for each in self.attempts]
        commits = sum(each.runs for each in transactions if each.committed)
        records = 2 if node.host == "batch" else 1
        if error is not None and not isinstance(error, Exception):
            self._cancel(transactions)
        elif error is None and transactions and commits != records:
            self.model.disagree(f"a call returned after {commits} commits")
        elif error is None and node.has_key and not transactions:
            self.model.disagree("a call with a new key returned without running")
        elif error is not None and commits >= records:
            self.model.disagree("a call raised although it committed", repr(error))
        is_undone = node.host == "step" and isinstance(error, SagaCompensated)
        if is_undone and self.model.configuration.has_saga_checks:
            self.model.disagree("an undeclared exception compensated a saga", repr(error))
        if error is not None and not is_retryable(error):
            for effect in self.early_changes:
                effect.is_forfeited |= effect.state is not State.PENDING
        if self.is_outermost:
            for transaction in self.model.transactions if transactions else ():
                for handle in transaction.handles:
                    if handle.via != ORM:
                        self.frame.release_settings(handle.owner or handle, early=True)
            for effect in self.early_changes:
                if effect.is_owed and effect.state is State.PENDING:
                    effect.state = State.DROPPED if error else State.KEPT

    def _cancel(self, transactions):
        """Allow for a commit that was in progress when its task was cancelled."""
        for effect in self.model.effects:
            transaction = effect.frame.transaction
            if transaction in transactions and transaction.exit == "returned":
                effect.may_commit_alone = True
                effect.leave_undecided(Undecided.CANCELLED)
