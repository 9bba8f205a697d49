"""Arguments of `Kafka(...)`: accepted values, and the error for each mistake."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Any

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.kafka.config import KafkaConnectionConfig, KafkaMode


@pytest.mark.parametrize(
    ("given", "servers"),
    [
        ("broker", (("broker", 9092),)),
        ("broker:19092", (("broker", 19092),)),
        ("a:1, b:2 ,c", (("a", 1), ("b", 2), ("c", 9092))),
        (["a:1", "b:2"], (("a", 1), ("b", 2))),
        ("[::1]:9093,[fe80::2]", (("::1", 9093), ("fe80::2", 9092))),
        ("127.0.0.1:9092,", (("127.0.0.1", 9092),)),
    ],
)
def test_addresses(given: Any, servers: object) -> None:
    assert KafkaConnectionConfig.from_options("events", given).servers == servers


@pytest.mark.parametrize(
    ("given", "part"),
    [
        ("", "is empty"),
        (" , ", "is empty"),
        ([], "is empty"),
        (None, "must be a string such as"),
        (9092, "must be a string such as"),
        ([9092], "must be a string such as"),
        ("broker:http", "'broker:http' in bootstrap_servers is not an address"),
        ("broker:0", "is not an address"),
        ("broker:65536", "is not an address"),
        ("kafka://broker:9092", "is not an address"),
        ("user@broker", "is not an address"),
        (":9092", "is not an address"),
        ("::1:9092", "is not an address"),
        ("[::1", "is not an address"),
        ("[::1]9092", "is not an address"),
        ("two words:9092", "is not an address"),
    ],
)
def test_invalid_addresses_are_rejected(given: Any, part: str) -> None:
    with pytest.raises(ConfigurationError, match="participant 'events'") as caught:
        KafkaConnectionConfig.from_options("events", given)
    assert part in str(caught.value) and "\n" not in str(caught.value)


@pytest.mark.parametrize("given", [0, -1, 601, "5", None])
def test_invalid_request_timeout_is_rejected(given: Any) -> None:
    with pytest.raises(ConfigurationError, match="request_timeout must be a number of seconds"):
        KafkaConnectionConfig.from_options("events", "broker", request_timeout=given)


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ({"acks": 1}, "unknown option 'acks'"),
        ({"security_protocol": "TLS"}, "expected one of PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL"),
        ({"sasl_plain_username": "app"}, "set it to SASL_PLAINTEXT or SASL_SSL"),
        ({"ssl_cafile": "ca.pem"}, "set it to SSL or SASL_SSL"),
        ({"security_protocol": "SSL", "ssl_cafile": "/nowhere.pem"}, "ssl_cafile cannot be used"),
        ({"security_protocol": "SSL", "ssl_certfile": "/no.pem"}, "ssl_certfile cannot be used"),
        ({"security_protocol": "SASL_PLAINTEXT"}, "PLAIN needs sasl_plain_username"),
        (
            {"security_protocol": "SASL_PLAINTEXT", "sasl_plain_username": "app"},
            "PLAIN needs sasl_plain_password",
        ),
        (
            {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "MD5"},
            "expected one of PLAIN, SCRAM-SHA-256",
        ),
        (
            {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "OAUTHBEARER"},
            "needs sasl_oauth_token_provider",
        ),
    ],
)
def test_invalid_security_options_are_rejected(options: dict[str, Any], part: str) -> None:
    with pytest.raises(ConfigurationError, match="participant 'events'") as caught:
        KafkaConnectionConfig.from_options("events", "broker", **options)
    assert part in str(caught.value)


def test_security_options_reach_connections_and_aiokafka_clients() -> None:
    location = KafkaConnectionConfig.from_options(
        "events",
        "a:1,[::1]:2",
        security_protocol="SASL_PLAINTEXT",
        sasl_plain_username="app",
        sasl_plain_password="secret",
        ssl_context=None,
    )
    assert location.client_options == {
        "bootstrap_servers": ["a:1", "[::1]:2"],
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "PLAIN",
        "sasl_plain_username": "app",
        "sasl_plain_password": "secret",
    }
    assert str(location) == "a:1,[::1]:2"
    assert "secret" not in f"{location} {location!r}"


def test_tls_context_verifies_certificates() -> None:
    context = KafkaConnectionConfig.from_options("events", "a", security_protocol="SSL").security[
        "ssl_context"
    ]
    assert context.verify_mode is ssl.CERT_REQUIRED and context.check_hostname
    own = ssl.create_default_context()
    options = {"security_protocol": "SSL", "ssl_context": own}
    assert (
        KafkaConnectionConfig.from_options("events", "a", **options).security["ssl_context"] is own
    )


def test_invalid_certificate_file_is_rejected(tmp_path: Path) -> None:
    wrong = tmp_path / "ca.pem"
    wrong.write_text("hello")
    with pytest.raises(ConfigurationError, match="ssl_cafile cannot be used"):
        KafkaConnectionConfig.from_options(
            "events", "a", security_protocol="SSL", ssl_cafile=str(wrong)
        )


def test_modes() -> None:
    assert KafkaMode.parse("events", "last_resource") is KafkaMode.LAST_RESOURCE
    with pytest.raises(ConfigurationError, match="expected one of prepared, last_resource, outbox"):
        KafkaMode.parse("events", "exactly_once")
