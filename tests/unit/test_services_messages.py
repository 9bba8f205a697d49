"""Signed messages between services round-trip, and anything else is rejected."""

from __future__ import annotations

import time
from typing import Any

import pytest

from syncpoint import ConfigurationError
from syncpoint.coordinator.model import FINISHED, BranchId, LogId, TransactionId
from syncpoint.participants.http.handler import ExpiringMap
from syncpoint.participants.http.messages import (
    CallMessage,
    InvalidMessage,
    MessageSigner,
    SecondPhaseRequest,
    SecondPhaseResponse,
    VotesMessage,
)

SEAL = MessageSigner("sixteen or more letters")
LOG, ID = LogId("0123456789abcdef"), TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
MESSAGES = [
    CallMessage(LOG, ID, "c", 1.5),
    VotesMessage("c", refusal="no", retryable=True),
    SecondPhaseRequest(LOG, ID, given_up=("c",)),
    SecondPhaseResponse(ID, {BranchId("0123456789abcdef"): FINISHED}),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda each: type(each).__name__)
def test_what_was_signed_is_read(
    message: CallMessage | VotesMessage | SecondPhaseRequest | SecondPhaseResponse,
) -> None:
    text = SEAL.sign(message)
    assert SEAL.verify(text, type(message)) == message
    assert text.isascii() and text.isprintable() and " " not in text  # it fits into a header


@pytest.mark.parametrize("message", MESSAGES, ids=lambda each: type(each).__name__)
def test_no_letter_of_it_can_be_changed(
    message: CallMessage | VotesMessage | SecondPhaseRequest | SecondPhaseResponse,
) -> None:
    text = SEAL.sign(message)
    for place, letter in enumerate(text):
        changed = text[:place] + ("x" if letter != "x" else "y") + text[place + 1 :]
        with pytest.raises(InvalidMessage):
            SEAL.verify(changed, type(message))


def test_a_secret_of_bytes_is_not_called_short() -> None:
    secret: Any = b"sixteen or more letters"
    with pytest.raises(ConfigurationError, match="is of type bytes: it must be a str"):
        MessageSigner(secret)


def test_what_is_remembered_is_forgotten_in_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    lately: ExpiringMap[str, int] = ExpiringMap(10)
    lately.put("a", 1)
    now = 6.0
    lately.put("b", 2)
    lately.put("a", 3)
    now = 15.0
    lately.put("c", 4)
    assert [lately.get(key) for key in "abc"] == [3, 2, 4]
    now = 17.0
    lately.put("d", 5)
    assert "a" not in lately and "b" not in lately and "c" in lately
