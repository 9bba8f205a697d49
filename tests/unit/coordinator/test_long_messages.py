"""A message that is too long to mask is truncated, and shows no part of a secret."""

from __future__ import annotations

import logging

import pytest

from syncpoint.coordinator.passwords import TRUNCATED_CHARACTERS, SecretMasker, mask_passwords
from syncpoint.coordinator.runtime.log_setup import log_event

FILLER = " x" * 500_000
SECRETS = [
    "postgresql://app:7777@db",
    "postgresql:/app:a7 7:/7@db",
    f"syncpoint_{'a' * 12}_{'7' * 64}",
    "PASSWORD='77 77\n77'",
    "Bearer 77777777",
    "Basic 77777777",
    "Authorization: Digest 777",
    "Cookie: 77=77; 77=77",
    "token=7777a",
    "token = '77 77'",
    "token: b'77 77'",
    '{"api_key": "77 77"}',
    '{"pin": 7777}',
    "('jwt', b'77 77')",
    "Key (token)=(777)",
    "X-Api-Key: 777",
    "X-Auth-Token: 777a",
    "card_number=7777 7777 7777",
]


@pytest.mark.parametrize("mask", [mask_passwords, SecretMasker().mask_message])
@pytest.mark.parametrize("secret", SECRETS)
def test_cut_at_any_place_shows_no_part_of_a_secret(mask, secret):
    assert "7" not in mask(secret)
    for inside in range(len(secret) + 2):
        start = "invalid order".ljust(TRUNCATED_CHARACTERS - inside)
        masked = mask(f"{start}{secret}{FILLER} {secret}")
        assert len(masked) < 2 * TRUNCATED_CHARACTERS
        assert masked.startswith(start) and masked.endswith("[truncated]") and "7" not in masked


@pytest.mark.parametrize("secret", ["777", "77 77 77", "7" * 200_000], ids=len)
def test_known_secret_is_masked_across_the_cut(secret):
    masker = SecretMasker()
    masker.learn({"password": secret})
    for inside in range(10):
        message = " " * (TRUNCATED_CHARACTERS - inside) + secret + FILLER
        assert "7" not in masker.mask_message(message) + mask_passwords(message, [secret])


def test_logged_traceback_keeps_the_exception_after_a_long_cause(caplog):
    error = KeyError("the last one")
    error.__cause__ = ValueError(f"invalid order{FILLER}")
    log_event(logging.getLogger("shop"), logging.ERROR, "failed", "failed", exc_info=error)
    assert len(caplog.text) < 2 * TRUNCATED_CHARACTERS
    assert "ValueError: invalid order" in caplog.text and "KeyError: 'the last one'" in caplog.text
