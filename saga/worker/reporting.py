"""Count and log the progress of one saga. Only the writer of an entry reports it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import SagaStart
from syncpoint.coordinator.runtime.log_setup import MaskedTraceback

from ..core.entries import is_function_park
from ..core.events import EntryRecorded, FunctionRaised, SagaInput
from ..core.failing import find_undoing_failure
from ..core.model import CancellationRaised, JournalEntry, SagaCompensating, SagaParked, WriterToken
from ..core.park_advice import FUNCTION_FIXES
from ..core.state import SagaJournalState
from ..definition.saga import SagaDefinition
from ..journal.relatives import get_parent_link
from ..log_records import log_saga
from .evictable_function import EvictableFunction
from .park_logging import log_parked
from .stats import SagaRecorder


@dataclass(eq=False, repr=False)
class SagaReporter:
    """Reports the inputs of one driver, whose entries carry `_token`.

    `_on_misconfigured` gets the saga function's name and a configuration error that has parked it.
    """

    _start: SagaStart
    _saga: SagaDefinition
    _function: EvictableFunction
    _state: SagaJournalState
    _token: WriterToken
    _started_ms: int
    _transactions: TransactionEngine
    _journal: Journal
    _on_misconfigured: Callable[[str, BaseException], None]

    def __post_init__(self) -> None:
        self._stats = SagaRecorder(
            self._transactions.stats.sagas, self._saga.name, self._token, self._started_ms
        )
        self._has_reported_bug = False
        self._reported_entry = -1
        """The number of the last entry whose parks were logged. A poll may post it again."""

    def observe(self, event: SagaInput) -> None:
        """Report an input before the state machine processes it."""
        self._stats.observe(event)
        if isinstance(event, EntryRecorded) and event.entry.token == self._token:
            self._report_undeclared_error(event.entry)
            if event.number > self._reported_entry:
                self._reported_entry = event.number
                self._report_parks(event.entry)
            if CancellationRaised in map(type, event.entry.events):
                message = (
                    "{function} was cancelled or timed out during a step that ran to its end, and "
                    "its next wait raised that. If it was a step in `finally` or `except`, it was "
                    "not run: move it out of the cancelled task or block, or into a compensation"
                )
                name = self._saga.display_name
                log_saga(
                    logging.WARNING,
                    "deferred",
                    self._start.saga,
                    self._start.run,
                    message,
                    function=name,
                )

    def _report_parks(self, entry: JournalEntry) -> None:
        """Log the parks in an entry that this driver wrote, so not again after a takeover."""
        for event in entry.events:
            if not isinstance(event, SagaParked):
                continue
            if event.step is not None:
                if (step := self._state.steps.get(event.step)) is not None:
                    log_parked(self._transactions, self._journal, self._start, step)
            elif not self._has_reported_bug or get_parent_link(SagaRun(self._start)):
                # The record of a bug names no root.
                log_parked(self._transactions, self._journal, self._start, reason=event.reason)

    def _report_undeclared_error(self, entry: JournalEntry) -> None:
        """Report a bug when its effect is recorded, so not at every replay."""
        is_undone = SagaCompensating in map(type, entry.events)
        if is_undone and (failure := find_undoing_failure(self._state)):
            self._stats.count_undone(failure)
        function = self._function
        if not isinstance(raised := function.outcome, FunctionRaised):
            return
        is_parked = any(map(is_function_park, entry.events))
        is_recorded = is_parked or is_undone
        if raised.is_undeclared and is_recorded and not self._has_reported_bug:
            self._has_reported_bug = True
            self._stats.count_undeclared_error()
            # Messages that the journal encrypts must not appear in plain text here.
            traceback = (
                None if self._transactions.payloads.codec is not None else function.traceback
            )
            message = (
                "it is {action} because {function} raised {error}, which it does not declare, at "
                "{place}. {advice}"
            )
            log_saga(
                logging.ERROR,
                "undeclared",
                self._start.saga,
                self._start.run,
                message,
                exc_info=traceback and MaskedTraceback(traceback.text),
                action="parked" if is_parked else "compensated",
                function=self._saga.name,
                error=raised.cause.error,
                place=raised.place,
                advice=FUNCTION_FIXES,
            )
            error = function.configuration_error
            if is_parked and error is not None:
                self._on_misconfigured(self._saga.name, error)
