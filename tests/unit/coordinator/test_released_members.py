"""The internal members that releases had without an underscore still work at run time.

`tests/released/test_surface.py` checks their names and signatures, on the classes.
"""

from __future__ import annotations

import inspect
from operator import attrgetter
from typing import Any, get_type_hints
from unittest.mock import patch

import pytest

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.django import participant
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding, trial
from syncpoint.postgres import PostgreSQL
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


def assert_aliases_work(instance: object) -> None:
    """Read, replace and restore each attribute of the instance through its released name."""
    aliases = {
        name: member.__doc__.split("`")[1]
        for name, member in inspect.getmembers(type(instance))
        if isinstance(member, property) and (member.__doc__ or "").startswith("Alias of `")
    }
    assert aliases
    for released, current in aliases.items():
        original = attrgetter(current)(instance)
        assert getattr(instance, released) is original
        with patch.object(instance, released) as replacement:
            assert attrgetter(current)(instance) is replacement
        assert attrgetter(current)(instance) == original


async def test_released_attributes_can_be_read_and_assigned() -> None:
    async def function() -> None: ...

    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    for instance in (
        coordinator,
        coordinator.lock("stock"),
        sagas.step(name="step", harmless=True)(function),
        sagas.saga(name="saga")(function),
        # These are not opened, so they make no connection.
        Kafka("events", "127.0.0.1:1", mode="prepared"),
        PostgreSQL("accounts", "postgresql://127.0.0.1:1/none"),
        Services("services", ["http://127.0.0.1:1"], secret="0123456789abcdef"),
    ):
        assert_aliases_work(instance)
    async with coordinator, coordinator.transaction() as transaction:
        assert_aliases_work(transaction)
    async with trial(binding()) as transaction:
        assert_aliases_work(transaction)


async def test_assignment_to_released_attribute_affects_the_transaction() -> None:
    async with Coordinator("memory:", cluster="shop") as coordinator:
        with pytest.raises(TransactionAborted, match="deadline"):
            async with coordinator.transaction() as transaction:
                assert transaction.belongs_to(coordinator.engine())
                transaction.expired = True
                assert transaction.is_doomed


def test_annotations_of_django_participant_resolve_at_run_time() -> None:
    assert get_type_hints(participant)["return"] is Any
