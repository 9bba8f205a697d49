"""The model, which follows a running program and works out what must be stored afterwards.

Syncpoint may reject any statement or commit with an error of its own, except that the refusals in
`grounds` need their cause. If a call returns, exactly the work that the manual promises must be
stored, and if it raises, none. A warning excuses nothing. Each statement reports its start and its
end, so the model sees retries and the tasks' order.

`frames` has the rules for statements, and `calls` those for transactional functions. `savepoints`,
`tenants` and `locks` have the others.
"""

from __future__ import annotations

import re
import threading
from collections import Counter

from psycopg.transaction import OutOfOrderTransactionNesting
from sqlalchemy.exc import InvalidRequestError, StatementError

from . import errors, syntax
from .effects import (
    Circumstance,
    Disagreement,
    Transaction,
    compare,
)
from .grounds import Ground
from .locks import Hold
from .tenants import exclude_inherited_tenants


class Model:
    """The records of one run of a program.

    Args:
        run: A number that makes its tags differ from those of other runs.
        start_next_holder: Called with each `Hold`, while the program has that lock.
    """

    def __init__(self, program, run, start_next_holder):
        self._start_next_holder = start_next_holder
        self.configuration = program.configuration
        self.nodes = {node.number: node for node in syntax.walk(program)}
        self._has_tasks = any(isinstance(each, syntax.Task) for each in self.nodes.values())
        self.run = run
        self.lock = threading.RLock()
        self.executions = Counter()
        self.effects = []
        self.settings = []
        self.transactions = []
        self.savepoints = []
        self.holds = []
        self.stale_reads = []
        """The frames in which a call has read a table that an earlier call had written."""
        self.grounds = set()
        self.outside = Transaction(committed=True)
        self.provided = {}
        self.errors = []
        self.disagreements = []
        self.is_invalid = False
        """True if the program misuses a session, as one can after the removal of a statement."""
        self.shares_session = False
        """True if two tasks use one session, which plain SQLAlchemy rejects too."""

    def disagree(self, kind, detail="", circumstances=()):
        self.disagreements.append(Disagreement(kind, frozenset(circumstances), detail))

    def add_hold(self, name):
        self.holds.append(Hold(name))
        self._start_next_holder(self.holds[-1])
        return self.holds[-1]

    def note_error(self, node, frame, raised):
        """Record an exception at the first statement that it leaves."""
        for error in errors.list_leaves(raised):
            if not isinstance(error, Exception) or any(error is seen for seen in self.errors):
                continue
            self.is_invalid |= isinstance(error, NameError)
            if self._is_puzzling(error, frame):
                kind = f"puzzling {errors.summarize(error)}"
                self.disagree(kind, f"statement {node.number} raised {error!r}")
                if isinstance(error, StatementError):
                    frame.transaction.driver_errors.append(self.disagreements[-1])
            if errors.reports_lost_changes(error):
                self._forfeit_early_changes()
            self.errors.append(error)

    def _forfeit_early_changes(self):
        """Stop expecting discarded changes from before a call, since the application was told."""
        for effect in self.effects:
            if Circumstance.EARLY in effect.circumstances and effect.is_owed:
                effect.drop()
            effect.is_forfeited |= Circumstance.EARLY in effect.circumstances

    def _is_puzzling(self, error, frame):
        """Return True unless an error is planned, is Syncpoint's, or would occur without it."""
        if errors.is_planned(error) or errors.is_refusal(error):
            return False
        if frame.is_late:  # the transaction's end may interrupt it anywhere
            return False
        if self.shares_session and isinstance(error, InvalidRequestError):
            return False
        # A failed flush rolls back to its session's savepoint, which destroys the later ones.
        has_failed_flush = any(each.has_failed_flush for each in frame.enclosing_savepoints)
        if (self._has_tasks or has_failed_flush) and self._is_savepoint_conflict(error):
            return False
        # Another task's failure may reach the server before the model.
        may_have_failed = bool(self.errors) or self._has_tasks
        follows_failure = may_have_failed and errors.is_consequence(error)
        return not (follows_failure or any(each.is_broken for each in frame.sessions))

    def _is_savepoint_conflict(self, error):
        """Return True if the error can come from a `transaction()` block that others disturb."""
        savepoints = (each for each in self.nodes.values() if isinstance(each, syntax.Savepoint))
        has_block = any(each.via == syntax.CONNECTION for each in savepoints)
        is_missing = re.search('savepoint "[^"]*" does not exist', str(error), re.IGNORECASE)
        return has_block and (isinstance(error, OutOfOrderTransactionNesting) or bool(is_missing))

    def compare(self, stored):
        """Return all disagreements, given everything that the run has stored."""
        for frame in self.stale_reads:
            # The manual's limit: PostgreSQL releases the locks of a savepoint that is rolled back.
            if not any(each.is_rolled_back for each in frame.savepoints):
                frame.transaction.must_abort = (
                    "a call read a table that an earlier call had written"
                )
        for transaction in self.transactions:
            if transaction.is_stored and transaction.must_abort:
                self.disagree(f"committed although {transaction.must_abort}")
            if transaction.has_cancelled_statement and not transaction.is_stored:
                # SQLAlchemy closes the shared connection under the other tasks' statements.
                while transaction.driver_errors:
                    self.disagreements.remove(transaction.driver_errors.pop())
        if self.configuration.auto_enlist:
            exclude_inherited_tenants(self.effects, self.settings)
        for hold in self.holds:
            for effect in hold.list_missed(self.effects):
                self.disagree("a lock's next holder missed a commit", f"it missed {effect.tag}")
        for ground in self._list_missing_grounds():
            self.disagree(f"needless refusal: {ground}")
        return compare(self.effects, stored) + self.disagreements

    def _list_missing_grounds(self):
        """Return the grounds that Syncpoint's errors claim, but that the program has not given."""
        given = set(self.grounds)
        # Judged only now, since an enclosing savepoint may have undone the rest.
        if any(each.is_revoked and not each.is_undone for each in self.effects):
            given.add(Ground.SAVEPOINT)
        calls = [each for each in self.transactions if each.real is None]
        writers = {effect.frame.transaction for effect in self.effects}.intersection(calls)
        if any(each.has_read and writers - {each} for each in calls):
            given.add(Ground.EARLIER_CALL)
        return [each for each in self.list_claimed_grounds() if each not in given]

    def list_claimed_grounds(self):
        return [ground for ground in Ground if any(map(ground.is_claimed_by, self.errors))]
