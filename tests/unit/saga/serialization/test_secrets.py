"""Secrets are masked by name at any depth, in URLs, and wherever their values are repeated."""

from __future__ import annotations

import json
from urllib.parse import quote

import pytest

from syncpoint.coordinator.passwords import VALUE_MASK as MASK
from syncpoint.coordinator.passwords import SecretMasker
from syncpoint.coordinator.values.stored import learn_secrets


def masker_for(*values):
    masker = SecretMasker()
    for value in values:
        masker.learn(value)
    return masker


@pytest.mark.parametrize(
    "name",
    [
        *("password", "db_passwd", "PASSWORD2", "token", "accessToken", "refresh_tokens"),
        *("client_secret", "api_key", "X-API-Key", "apikey", "Authorization", "card_number"),
        *("cardNumber", "cvv", "private_key", "Set-Cookie", "credentials", "pin"),
        *("pin_code", "otpCode", "auth_header", "cvv_number", "DB_PASS"),
    ],
)
def test_secret_name_is_masked_at_any_depth(name):
    value = {"a": [{"b": {name: "hunter2"}}], "pairs": [[name, "x"]]}
    value["named"] = {"name": name, "value": "y"}
    assert SecretMasker().mask_value(value) == {
        "a": [{"b": {name: MASK}}],
        "pairs": [[name, MASK]],
        "named": {"name": name, "value": MASK},
    }


def test_ordinary_names_and_texts_are_kept():
    value = {
        **{"order": "42", "author": "ann", "shipping": "dhl", "secretary": "bo", "key": "k"},
        **{"max_tokens": 100, "token": 7, "token_type": "bearer", "password": None},
        **{"code": "A1", "error_code": "E7", "order_number": "17", "passenger": "cy"},
        **{"url": "https://shop.example:8443/a?to=ann@shop.example", "note": "bad token: expired"},
    }
    assert masker_for(value).mask_value(value) == value


@pytest.mark.parametrize(
    "text",
    [
        "cannot reach postgresql://ann:hunter2@db/shop",
        "redis://:hunter2@cache",
        "postgresql://ann:a/hunter2@db",
        "host=db password=hunter2 port=1",
        "GET https://pay.example/v1?api_key=hunter2&x=1",
        """sent {"password": "a \\" hunter2"}""",
        "Login(secret='a hunter2')",
        "Authorization: Bearer hunter2abc",
    ],
)
def test_unknown_secret_in_message_is_masked_by_its_context(text):
    assert "hunter2" not in SecretMasker().mask_message(text)


@pytest.mark.parametrize(
    "spell", [str, repr, json.dumps, quote, str.encode, lambda s: s[:-2] + "…"]
)
def test_repeated_secret_is_masked_in_its_usual_spellings(spell):
    secret = 'hunter2 "é"\\/x'
    assert "hunter2" not in masker_for({"token": secret}).mask_message(f"no: {spell(secret)}")


def test_secret_is_learned_from_urls_numbers_and_types():
    masker = masker_for({"url": "amqp://ann:p%40ssw0rd@mq", "card_number": 4242424242424242})
    learn_secrets(masker, b' {"blob": {"$secret": "b3Blbi1zZXNhbWU="}}')
    masked = masker.mask_message("p@ssw0rd, 4242424242424242 or open-sesame")
    assert masked == f"{MASK}, {MASK} or {MASK}"


def test_short_secret_is_masked_only_as_a_word():
    assert masker_for({"cvv": "123"}).mask_message("123 for 41234") == f"{MASK} for 41234"


def test_overlapping_secrets_leave_no_remainder():
    masker = masker_for({"token": "abcdefgh"}, {"token": "efghijkl"})
    assert masker.mask_message("<abcdefghijkl>") == f"<{MASK}>"


def test_secret_used_as_a_key_is_masked_without_losing_entries():
    masker = masker_for({"tokens": ["tok_first", "tok_second"]})
    masked = masker.mask_value({"tok_first": 1, "tok_second": 2, "db://a:hunter2@b": 3})
    assert masked == {MASK: 1, f"{MASK} (2)": 2, f"db://a:{MASK}@b": 3}
    login = {"password": "password"}
    assert masker_for(login).mask_value(login) == {"password": MASK}
