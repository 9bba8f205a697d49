"""Generate the stored form of many sagas, and write them to a log in bulk."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.kv import journals
from syncpoint.coordinator.log.kv.store import Keyspace
from syncpoint.coordinator.model import SagaStart, id_floor
from syncpoint.coordinator.stores.operations import Put
from syncpoint.saga.core import model
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.journal import codec
from tests.support.saga.journals import OWNER, returned, started

_CAUSE = model.CompensationCause("OutOfStock", "")
_STEPS = [started(name) for name in ("reserve", "charge", "ship")]
_ENDED = [model.StepEnded(step.step, returned(), 0) for step in _STEPS]
_BEGUN = (model.OwnerChanged(OWNER), _STEPS[0])
_FAILED = model.AttemptFailed(_STEPS[0].step, model.OperationKind.STEP, model.StepFailure("E", ""))
_UNDOING = (
    _ENDED[0],
    model.SagaCompensating(_CAUSE),
    model.CompensationStarted(_STEPS[0].step, b"1"),
)
_UNDONE = model.CompensationEnded(_STEPS[0].step)
JOURNALS = {
    "running": [_BEGUN, (_ENDED[0], _STEPS[1])],
    "failing": [_BEGUN, (_FAILED,) * 10],
    "parked": [_BEGUN, (_ENDED[0], model.SagaParked("a bug"))],
    "resumed": [_BEGUN, (_ENDED[0], model.SagaParked("a bug")), (model.SagaResumed("ann", "fix"),)],
    "compensating": [_BEGUN, _UNDOING],
    "blocked": [_BEGUN, _UNDOING, (model.SagaParked("gave up", _STEPS[0].step),)],
    "completed": [
        _BEGUN,
        (_ENDED[0], _STEPS[1]),
        (_ENDED[1], _STEPS[2]),
        (_ENDED[2], model.SagaFinished(model.SagaState.COMPLETED, b"null")),
    ],
    "compensated": [
        _BEGUN,
        _UNDOING,
        (_UNDONE, model.SagaFinished(model.SagaState.COMPENSATED, cause=_CAUSE)),
    ],
    "skipped": [
        _BEGUN,
        _UNDOING,
        (_UNDONE, model.SagaFinished(model.SagaState.FAILED_TO_COMPENSATE, cause=_CAUSE)),
    ],
}


@dataclass(frozen=True)
class StoredSaga:
    id: str
    at_ms: int
    kind: str = "completed"
    function: str = "place_order"
    service: str = "shop"
    arguments: bytes = b'{"order":"42"}'

    @property
    def run(self) -> str:
        return id_floor(self.at_ms)

    @property
    def ended_ms(self) -> int | None:
        return self.at_ms if isinstance(JOURNALS[self.kind][-1][-1], model.SagaFinished) else None

    def start(self) -> SagaStart:
        service = ServiceIdentity(self.service, "app.sagas", "/srv/app/sagas.py", ("billing",), "a")
        record = codec.SagaStartRecord(self.arguments, "d" * 32, service)
        return SagaStart(self.id, self.run, self.function, codec.encode_start(record, run=self.run))

    def entries(self) -> Iterator[bytes]:
        run = self.run
        for number, events in enumerate(JOURNALS[self.kind]):
            entry = model.JournalEntry("b" * 16, self.at_ms, events)
            yield codec.encode_entry(entry, run=run, number=number)

    async def write(self, journal) -> None:
        await journal.start_saga(self.start())
        entries = list(self.entries())
        for number, entry in enumerate(entries):
            ended_ms = self.ended_ms if number == len(entries) - 1 else None
            await journal.append(self.run, number, entry, ended_ms=ended_ms)


def saga_puts(sagas: Iterable[StoredSaga], layout: Keyspace) -> Iterator[Put]:
    """Yield the keys of these sagas in a key-value log."""
    for saga in sagas:
        run, start = pack_transaction(saga.run), saga.start()
        value = journals.encode_run(saga.id, saga.function, start.body, b"")
        yield Put(layout.runs.key(run), value)
        yield Put(layout.sagas.key(saga.id.encode()), run)
        for number, entry in enumerate(saga.entries()):
            yield Put(journals.entry_key(run, number, layout), entry)
        if saga.ended_ms is None:
            yield Put(layout.active_runs.key(run), b"")
            yield Put(journals.due_key(run, 0, layout), saga.function.encode())
        else:
            yield from journals.build_end_puts(run, saga.ended_ms, layout)
