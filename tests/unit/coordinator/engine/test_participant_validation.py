"""Validation of participants. Arguments are easily swapped, so no error may show a password."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint.coordinator.engine.participants import check_name
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

URL = "postgresql://app:s3cret@db1/accounts"
CONNINFO = "host=db1 dbname=accounts password=s3cret"


@pytest.mark.parametrize("name", ["", "x" * 101, "two\nlines", None])
def test_invalid_names_are_rejected(name: Any) -> None:
    with pytest.raises(ConfigurationError, match="a participant's name"):
        check_name(name)


@pytest.mark.parametrize("given", [URL, CONNINFO, URL + "x" * 100])
@pytest.mark.parametrize("kind", [PostgreSQL, Kafka])
def test_url_passed_as_name_is_masked(kind: Any, given: str) -> None:
    with pytest.raises(ConfigurationError, match="first the name, then the url") as caught:
        kind(given, "accounts")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("given", [URL, CONNINFO])
def test_url_passed_as_other_argument_is_masked(given: Any) -> None:
    mistakes: list[tuple[str, Callable[[], object]]] = [
        ("is not a participant", lambda: Coordinator("memory:", cluster="s", participants=[given])),
        ("is not an address", lambda: Kafka("events", given, mode="prepared")),
        ("must be a string such as", lambda: Kafka("events", {"url": given}, mode="prepared")),
        ("takes first the name", lambda: Kafka("events", "b", mode="outbox", outbox=given)),
        ("outbox is", lambda: Kafka("events", "b", mode="outbox", outbox=[given])),
    ]
    for message, mistake in mistakes:
        with pytest.raises(ConfigurationError, match=message) as caught:
            mistake()
        assert "s3cret" not in str(caught.value)
