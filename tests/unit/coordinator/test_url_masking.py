"""Errors show no query value and no token-like path segment of a URL, and keep ordinary ids."""

from __future__ import annotations

import random
import string

import pytest

from syncpoint import TransactionError
from syncpoint.coordinator.passwords import MAX_MASKED_CHARACTERS, SecretMasker, mask_passwords
from syncpoint.coordinator.transaction.labels import check_labels
from syncpoint.coordinator.url_masking import mask_urls

TOKEN = "madeUp0Kx9Lm2Pw4RtQ8vZc3"


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        (
            "403 for url 'https://a.example/v1?city=Oslo&appid=x'",
            "403 for url 'https://a.example/v1?city=***&appid=***'",
        ),
        ("(wss://a.example?k=x#state=y).", "(wss://a.example?k=***#state=***)."),
        ("https://a.example/?f=n+eq+'x'&k=y", "https://a.example/?f=***&k=***"),
        ("https://a.example/?city=New York&k=y", "https://a.example/?city=*** York&k=***"),
        ("/go?to=https://b.example/&k=y", "/go?to=***&k=***"),
        (f"https://a.example/?{TOKEN}", "https://a.example/?***"),
        (f"https://{TOKEN}@a.example/42", "https://***@a.example/42"),
        (f"https://a.example/bot12:{TOKEN}/sendMessage", "https://a.example/***/sendMessage"),
        (f"https://a.example/v6/{'0a1b' * 8}/latest", "https://a.example/v6/***/latest"),
        (f"https://a.example/T01/{'X' * 24}", "https://a.example/T01/***"),
        (f"with url: /hooks/{TOKEN} (Caused by", "with url: /hooks/*** (Caused by"),
        (f"Invalid URL 'a.example/{TOKEN}': No scheme", "Invalid URL 'a.example/***': No scheme"),
        (f"with url: /{TOKEN}?k=x (Caused by", "with url: /***?k=*** (Caused by"),
        (
            "https://a.example/3f2a9c1e-5b7d-4e8f-9a0b-1c2d3e4f5a6b",
            "https://a.example/3f2a9c1e-***",
        ),
    ],
)
def test_credential_in_a_url_is_masked(text, masked):
    assert mask_passwords(text) == str(TransactionError(text)) == masked
    assert mask_passwords(masked) == masked
    assert SecretMasker().mask_message(text) == masked.replace("***", "*" * 10)


@pytest.mark.parametrize(
    "text",
    [
        "https://a.example:8443/v2/orders/1234567890123456789/lineItems/B08N5WRWNW",
        "https://a.example/invoices/ORD-2027-000123/INV20270105001/getUserProfileById",
        "https://a.example/users/ann.smith%40shop.example/2027-01-05T10:00:00Z",
        "https://developer.mozilla.org/en-US/docs/Web/HTTP/Status/403#browser_compatibility",
        "http://lra:8080/lra-coordinator/01943a5e-7c1d-7e8f-9a0b-1c2d3e4f5a6b",
        f'File "/nix/store/{TOKEN}/app.py", line 1',
        "postgresql://db/shop?sslmode=requir is invalid",
        "add an option such as ?schema=syncpoint_log or '?failover=follow'",
    ],
)
def test_ordinary_address_is_unchanged(text):
    assert mask_passwords(text) == text


@pytest.mark.parametrize(
    "alphabet", [string.ascii_letters + string.digits + "-_", "0123456789abcdef"]
)
def test_random_tokens_in_a_path_are_masked(alphabet):
    generator = random.Random(1)
    for _ in range(2000):
        token = "".join(generator.choices(alphabet, k=32))
        assert mask_urls(f"https://a.example/{token}", "***") == "https://a.example/***"


def test_labels_and_values_keep_their_urls():
    url = f"https://a.example/{TOKEN}?order=7"
    assert check_labels({"page": url}) == {"page": url}
    assert SecretMasker().mask_value({"page": url}) == {"page": url}


@pytest.mark.parametrize("start", ["", "a://", "a://b/", "a://b?", "url: /"])
@pytest.mark.parametrize("unit", ["a", "Aa", "1", "?", "?a", "&a=", "/", "a://", "'", "@", "= "])
def test_masking_of_urls_is_linear(start, unit):
    # A quadratic search of this text would exceed the time limit of a test.
    text = start + unit * (2 * MAX_MASKED_CHARACTERS // len(unit)) + "/="
    assert mask_urls(text, "***")
