"""Access to saga journals for commands. Only the log is opened, not the participants."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from syncpoint.coordinator.commands.words import operator_name
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.lra.codec import is_lra
from syncpoint.coordinator.lra.journal import select_journal
from syncpoint.coordinator.lra.skipping import skip_participant
from syncpoint.coordinator.operating.sagas import SagaReader
from syncpoint.saga import intervening, journals
from syncpoint.saga.course import SagaJournalState
from syncpoint.saga.encoded_journal import with_payload_codec
from syncpoint.saga.intervening import InterventionResult


@asynccontextmanager
async def open_journals(
    coordinator: Coordinator, *, decode: bool = True
) -> AsyncIterator[SagaReader]:
    """Open the coordinator's log for reading and writing saga journals.

    Raises:
        ConfigurationError: The log does not support journals.
        LogUnavailable: The log cannot be reached.
    """
    log, members = open_log(coordinator.log_url)
    await log.open()
    try:
        if not isinstance(log, Journal):
            scheme = coordinator.log_url.partition(":")[0]
            raise ConfigurationError(f"a log of the kind {scheme}: does not support sagas yet")
        journal = with_payload_codec(log, coordinator.payloads) if decode else log
        yield SagaReader(journal, await members.alive())
    finally:
        await log.close()


async def intervene(
    coordinator: Coordinator,
    saga: str,
    validate: Callable[[SagaJournalState, str], InterventionResult],
) -> InterventionResult | None:
    """Record an intervention if `validate` accepts it; return None if there is no such saga.

    `validate` receives the saga's state and the operator's name.
    """
    async with open_journals(coordinator) as sagas:
        journal = await select_journal(sagas.journal, saga)
        return await journals.intervene(
            journal, saga, lambda state: validate(state, operator_name())
        )


async def skip(
    coordinator: Coordinator, saga: str, step: str, reason: str
) -> InterventionResult | None:
    """Skip a saga's compensation or an action's participant; None if there is no such saga."""
    async with open_journals(coordinator) as sagas:
        run = await sagas.journal.find_saga(saga)
        if run is not None and is_lra(run.start):
            return await skip_participant(
                sagas.journal, run.start.run, step, operator_name(), reason
            )
        return await journals.intervene(
            sagas.journal,
            saga,
            lambda state: intervening.skip(state, step, operator_name(), reason),
        )
