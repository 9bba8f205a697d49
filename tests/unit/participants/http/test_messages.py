"""Signed messages between services round-trip, and anything else is rejected."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint.coordinator.model import FINISHED, BranchId, LogId, TransactionId
from syncpoint.coordinator.passwords import mask_passwords
from syncpoint.http import Services
from syncpoint.participants.http.handler import ExpiringMap
from syncpoint.participants.http.messages import (
    CallMessage,
    InvalidMessage,
    MessageSigner,
    SecondPhaseRequest,
    SecondPhaseResponse,
    VotesMessage,
)

OLD = "the secret before the rotation"
NEW = "the secret after the rotation"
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


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ((OLD, NEW), (NEW, OLD)),
        ([OLD, OLD], OLD),
        (f"{OLD}, {NEW}".split(","), f"{NEW},{OLD}\n".split(",")),
        ([f"{OLD}\n", NEW], f"{OLD}\n"),
    ],
)
def test_secret_lists_as_typed_work_in_both_directions(first: Any, second: Any) -> None:
    votes = VotesMessage("c")
    for sender, receiver in (first, second), (second, first):
        signed = MessageSigner(sender).sign(votes)
        assert MessageSigner(receiver).verify(signed, VotesMessage) == votes


def test_string_with_commas_is_one_secret() -> None:
    with pytest.raises(InvalidMessage, match="different secrets"):
        MessageSigner(f"{OLD},{NEW}").verify(
            MessageSigner(OLD).sign(VotesMessage("c")), VotesMessage
        )


@pytest.mark.parametrize(
    ("secret", "problem"),
    [
        ([], "is empty"),
        ([OLD, ""], "entry 2 .* is empty: set its variable, or remove the entry"),
        ([OLD, "short"], "entry 2 .* has 5 characters"),
        ((OLD, None), "entry 2 .* is empty: set its variable, or remove the entry"),
        ([[OLD, NEW]], "entry 1 .* of type list"),
        ({OLD, NEW}, "of type set: it must be a str, alone or in a list"),
    ],
)
def test_invalid_secret_list_is_rejected_without_quoting_it(secret: Any, problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem) as raised:
        MessageSigner(secret)
    assert "rotation" not in str(raised.value)


def test_secret_list_is_masked_in_messages() -> None:
    assert mask_passwords(f"Services(secret={[NEW, OLD]})") == "Services(secret=***)"


def test_secret_list_is_read_from_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NEW_SECRET", NEW)
    (tmp_path / "old").write_text(f"{OLD}\n")
    (tmp_path / "syncpoint.toml").write_text("""
        cluster = "shop"
        log = "sqlite:///log.db"
        [participants.services]
        kind = "http"
        urls = ["http://payments:8000"]
        secret = ["${NEW_SECRET}", "file:old"]
    """)
    coordinator = Coordinator.from_config(tmp_path / "syncpoint.toml")
    signer = coordinator.participant("services", Services)._signer
    votes = VotesMessage("c")
    assert signer.sign(votes) == MessageSigner(NEW).sign(votes)
    assert signer.verify(MessageSigner(OLD).sign(votes), VotesMessage) == votes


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
