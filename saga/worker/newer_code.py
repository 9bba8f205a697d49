"""Leave a saga whose values were recorded by newer code to a worker that understands them."""

from __future__ import annotations

import secrets
from collections.abc import Mapping

from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import MemberId, RunId

from ..core.model import JournalEntry, OwnerChanged, WriterToken
from ..core.state import SagaJournalState
from ..definition.signature import RecordedFunction
from ..journal import codec


def explain_newer_step(state: SagaJournalState, steps: Mapping[str, RecordedFunction]) -> str:
    """Return why this code cannot call or replay a recorded step, or an empty string.

    Without this check, a replay would park the saga because the step's digest differs.
    """
    remaining = {step.id for step in state.steps_to_undo()}
    for step in state.steps.values():
        definition = steps.get(step.started.name)
        may_be_called = step.id in remaining and (
            not step.has_ended or step.started.kind.compensatable
        )
        if definition is None or not (may_be_called or state.cause is None):
            continue
        digest = None if may_be_called else step.id.rpartition(":")[0].rpartition(":")[2]
        reason = definition.parameters.explain_newer_call(step.started.arguments, digest)
        if not reason and may_be_called and step.result is not None:
            reason = definition.result.explain_newer_value(step.result)
        if reason:
            return reason
    return ""


async def release_ownership(journal: Journal, run: RunId, number: int, clock_ms: int) -> bool:
    """Record in entry `number` that no worker owns the saga, so that another one takes it over.

    Returns:
        False if another entry has that number.
    """
    entry = JournalEntry(WriterToken(secrets.token_hex(8)), clock_ms, (OwnerChanged(MemberId("")),))
    data = codec.encode_entry(entry, run=run, number=number)
    return await journal.append(run, number, data) == data
