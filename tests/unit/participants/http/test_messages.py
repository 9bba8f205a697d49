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

SIGNER = MessageSigner("sixteen or more letters")
LOG, ID = LogId("0123456789abcdef"), TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
MESSAGES = [
    CallMessage(LOG, ID, "c", 1.5),
    VotesMessage("c", refusal="no", retryable=True),
    SecondPhaseRequest(LOG, ID, given_up=("c",)),
    SecondPhaseResponse(ID, {BranchId("0123456789abcdef"): FINISHED}),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda each: type(each).__name__)
def test_signed_message_round_trips(
    message: CallMessage | VotesMessage | SecondPhaseRequest | SecondPhaseResponse,
) -> None:
    text = SIGNER.sign(message)
    assert SIGNER.verify(text, type(message)) == message
    assert text.isascii() and text.isprintable() and " " not in text  # it fits into a header


@pytest.mark.parametrize("message", MESSAGES, ids=lambda each: type(each).__name__)
def test_tampered_message_is_rejected(
    message: CallMessage | VotesMessage | SecondPhaseRequest | SecondPhaseResponse,
) -> None:
    text = SIGNER.sign(message)
    for position, letter in enumerate(text):
        changed = text[:position] + ("x" if letter != "x" else "y") + text[position + 1 :]
        with pytest.raises(InvalidMessage):
            SIGNER.verify(changed, type(message))


def test_bytes_secret_reports_type_not_length() -> None:
    secret: Any = b"sixteen or more letters"
    with pytest.raises(ConfigurationError, match="is of type bytes: it must be a str"):
        MessageSigner(secret)


def test_cache_entries_expire(monkeypatch: pytest.MonkeyPatch) -> None:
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
