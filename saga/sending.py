"""Send external events, such as a payment or an approval, to a saga.

The sender appends the event to the saga's journal, where the owning process finds it. The journal
also identifies duplicates, so retrying after a lost response is safe.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from typing import Any

import msgspec

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.errors import (
    AnotherRequest,
    ConfigurationError,
    LogUnavailable,
    NoSuchSaga,
    SagaEnded,
    TransactionError,
)
from syncpoint.coordinator.log.journal import Journal
from syncpoint.saga import intervening
from syncpoint.saga.course import Course
from syncpoint.saga.event_values import encode_event
from syncpoint.saga.intervening import Judgement
from syncpoint.saga.journals import intervene
from syncpoint.saga.model import Sent
from syncpoint.saga.options import check_event_name

KEY_CHARACTERS_MAX = 500
PAUSE_SECONDS = 0.1


def made(name: str, value: object, key: str | None, by: str) -> Sent:
    """Create the journal event for an external event, with a random key if none is given.

    Raises:
        ConfigurationError: The name or the key is invalid.
        TransactionError: The value cannot be recorded.
    """
    check_event_name(name)
    if key is not None and not (isinstance(key, str) and 0 < len(key) <= KEY_CHARACTERS_MAX):
        raise ConfigurationError(
            f"event {name}: key is {key!r:.80}: give text of 1 to {KEY_CHARACTERS_MAX} characters, "
            "such as the id of the request that brought it"
        )
    data = encode_event(name, value)
    return Sent(name, key or secrets.token_hex(8), data, by)


def read_value(text: str) -> Any:
    """Parse user input as JSON, or else as text. Raises `ConfigurationError` for malformed JSON."""
    try:
        return msgspec.json.decode(text)
    except ValueError as error:
        if text.lstrip()[:1] in tuple('{["'):
            # The text is not quoted: it may hold a secret, and the daemon audits this message.
            raise ConfigurationError(
                f"the value looks like JSON but is invalid ({error}): fix it, and protect it from "
                f'the shell with single quotes, as in \'{{"by": "ada"}}\''
            ) from error
        return text


async def send(
    journal: Journal, saga: str, sent: Sent, seconds: float, clock: Callable[[], int] = now_ms
) -> None:
    """Append an event to the journal of the saga that has this id in the log.

    Raises:
        NoSuchSaga: The saga does not exist.
        SagaEnded: The saga no longer accepts events.
        AnotherRequest: The key was already used with a different value.
        TransactionError: The value does not match the type that the saga waits for.
        LogUnavailable: The log did not confirm within `seconds`. The event may have been sent.
    """

    def judge(state: Course) -> Judgement:
        return intervening.send(state, sent)

    deadline_ms = now_ms() + 1000 * seconds
    while True:
        try:
            result = await intervene(journal, saga, judge, clock)
            break
        except LogUnavailable as error:
            if now_ms() > deadline_ms:
                raise LogUnavailable(
                    f"the log did not confirm event {sent.name} for saga {saga} ({error}): send "
                    "it again with the same key, and it is delivered once"
                ) from error
        await asyncio.sleep(PAUSE_SECONDS)
    if result is None:
        if await journal.forgotten_saga(saga) is not None:
            raise SagaEnded(saga, "has ended: it no longer accepts events")
        raise NoSuchSaga(saga)
    if result.is_over:
        raise SagaEnded(saga, result.told)
    if result.is_another:
        raise AnotherRequest(f"saga {saga} {result.told}", key=sent.key)
    if result.contradicts:
        raise TransactionError(f"saga {saga} {result.told}")
