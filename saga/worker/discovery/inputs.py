"""Validate the arguments of sagas that were enqueued by name, before their first run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import SagaStart
from syncpoint.coordinator.values import stored

from ...core.model import EventValidated, JournalEntry, WriterToken
from ...journal import codec
from ...journal.starts import ARGUMENTS, get_arguments
from ...journal.store import append_events
from ...log_records import log_saga
from ...registry import SagaRegistry
from ...serialization.values import InputArguments
from ..clock import WorkerClock
from .watch_list import WatchList


@dataclass(eq=False, repr=False)
class InputValidator:
    """Turns plain input into the recorded arguments of a saga function."""

    _registry: SagaRegistry
    _journal: Journal
    _clock: WorkerClock
    _watched: WatchList
    _drive: Callable[[SagaRun, list[JournalEntry]], None]

    def __post_init__(self) -> None:
        self._ignored: set[tuple[str, str]] = set()
        """The functions and names of the ignored arguments that have been reported."""

    def validate(
        self, start: SagaStart, body: codec.SagaStartRecord, entries: Sequence[JournalEntry]
    ) -> bytes:
        """Return the validated arguments if they differ from the input and are not recorded."""
        given = get_arguments(body, entries)
        if isinstance(given, InputArguments):
            with suppress(TransactionError):  # the driver parks the saga with the reason
                valid = self._registry.get_saga(start.definition).arguments_codec.encode_input(
                    given
                )
                parsed = stored.parse(given)
                self._report_ignored(start, parsed)
                # A secret always differs, so the journal tells operators' tools to mask it.
                if stored.to_plain(valid) != parsed:
                    return valid
        return b""

    def _report_ignored(self, start: SagaStart, arguments: Iterable[str]) -> None:
        """Warn once about each optional argument that the function lacks: it may be misspelled."""
        parameters = self._registry.get_saga(start.definition).signature.parameters
        for name in arguments:
            if name not in parameters and (start.definition, name) not in self._ignored:
                self._ignored.add((start.definition, name))
                message = (
                    "{function} has no parameter {argument!r}, so its caller's optional argument "
                    "is ignored"
                )
                fields = {"function": start.definition, "argument": name}
                log_saga(logging.WARNING, "argument", start.saga, start.run, message, **fields)

    async def record_validation(
        self, saga_run: SagaRun, entries: list[JournalEntry], valid: bytes
    ) -> None:
        """Record the arguments and drive the saga. A replay must not run default factories."""
        run = saga_run.start.run
        events = (EventValidated(ARGUMENTS, valid),)
        with suppress(LogUnavailable):  # a scan finds it
            if await append_events(self._journal, run, len(entries), events, self._clock.now_ms):
                return self._drive(saga_run, [*entries, JournalEntry(WriterToken(""), 0, events)])
        return self._watched.schedule_retake(run)
