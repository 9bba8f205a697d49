"""Refuse to write a service's data without the payload codec that the service uses.

The log has no setting for that. Live workers announce their codec, and while there are none, the
latest sagas of the function show it.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import PayloadCodecError
from syncpoint.coordinator.log.journal import RunSearch
from syncpoint.coordinator.runtime.payloads import is_encoded
from syncpoint.saga.journal.codec import is_lra
from syncpoint.saga.journal.envelopes import EncodedJournal
from syncpoint.saga.journal.retention import read_start_record
from syncpoint.saga.journal.starts import explain_other_service
from syncpoint.saga.journal.workers import list_codec_uses

from .sagas import SagaReader

LATEST_SAGAS = 20
"""More than one, since a schedule's trigger or another service may have started the latest."""


async def require_codec_to_start(reader: SagaReader, function: str, service: str) -> None:
    """Raise `PayloadCodecError` if this process cannot encode arguments as their service does."""
    has_codec = isinstance(reader.journal, EncodedJournal)
    uses = list_codec_uses(reader.alive, service, function)
    if uses and not has_codec:
        if any(uses):
            raise _missing_codec_error(function)
        return
    search = RunSearch(definition=function, newest_first=True)
    runs = await reader.journal.search_sagas(search, LATEST_SAGAS)
    starts = [run.start for run in runs if not explain_other_service(run.start, service)]
    if not has_codec and any(is_encoded(start.body) for start in starts):
        raise _missing_codec_error(function)
    # Older sagas may have a key that was removed since.
    if has_codec and starts and all(is_encoded(start.body) for start in starts):
        raise PayloadCodecError(
            f"this process cannot decode the latest sagas of function {function}, so their workers "
            "could not decode a new one: give payload_codec the keys of their service"
        )


async def require_codec_to_append(reader: SagaReader, saga: str) -> None:
    """Raise `PayloadCodecError` if this process would add plain data for a worker with a codec.

    This concerns a saga that began before its service had a codec. An encoded one cannot be read.
    """
    if isinstance(reader.journal, EncodedJournal):
        return
    run = await reader.journal.find_saga(saga)
    if run is None or run.ended_ms is not None or is_lra(run.start):
        return
    try:
        service = read_start_record(run.start).service
    except ValueError:
        return  # reading its journal reports the damage
    function = run.start.definition
    if any(list_codec_uses(reader.alive, service.name if service else "", function)):
        raise _missing_codec_error(function)


def _missing_codec_error(function: str) -> PayloadCodecError:
    return PayloadCodecError(
        f"the service of saga function {function} encodes its payloads, and this process would "
        "store them in plain text: set payload_codec to the codec of that service"
    )
