"""`GlobalTransaction` stays the public face of a transaction, which a subclass implements."""

from __future__ import annotations

import inspect
from typing import get_type_hints
from unittest.mock import PropertyMock, patch

import pytest

from syncpoint import GlobalTransaction, TransactionAborted, adapter, testing
from syncpoint.coordinator.transaction import context
from syncpoint.coordinator.transaction.scope import BlockingTransactionScope, TransactionScope
from syncpoint.participants.conformance import TrialTransaction, binding
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

METHODS = ("abort", "admit", "after_end", "before_commit", "doom", "enlist", "run", "set_label")
PROPERTIES = ("id", "id_in_logs", "is_over", "labels", "outcome")


@pytest.mark.parametrize(
    "function",
    [TransactionScope.__aenter__, BlockingTransactionScope.__enter__, context.required],
)
def test_public_annotations_name_the_handle(function) -> None:
    assert get_type_hints(function)["return"] is GlobalTransaction


def test_annotation_of_current_names_the_handle() -> None:
    assert get_type_hints(context.current)["return"] == GlobalTransaction | None


@pytest.mark.parametrize("name", METHODS)
async def test_patched_method_of_the_class_is_called(name: str) -> None:
    async with testing.coordinator() as coordinator, coordinator.transaction() as transaction:
        with patch.object(GlobalTransaction, name) as replacement:
            result = getattr(transaction, name)("argument")
            if inspect.isawaitable(result):
                await result
    replacement.assert_called_once_with("argument")


@pytest.mark.parametrize("name", PROPERTIES)
async def test_patched_property_of_the_class_is_read(name: str) -> None:
    async with testing.coordinator() as coordinator, coordinator.transaction() as transaction:
        with patch.object(GlobalTransaction, name, PropertyMock(return_value="patched")):
            assert getattr(transaction, name) == "patched"


async def test_patched_enlist_affects_a_participant() -> None:
    stock = testing.Memory("stock")
    async with testing.coordinator(stock) as coordinator:
        with (
            patch.object(GlobalTransaction, "enlist", side_effect=TransactionAborted("patched")),
            pytest.raises(TransactionAborted, match="patched"),
        ):
            async with coordinator.transaction():
                await stock.put("sold", 1)


async def test_adapter_functions_accept_a_trial_that_was_constructed_directly() -> None:
    async def acquire() -> str:
        return "connection"

    transaction = TrialTransaction(binding())
    with adapter.lend_slot(transaction):
        assert await adapter.require_await(transaction, "stock.put()", acquire()) == "connection"
    assert await adapter.create_handle(transaction, "stock.connection()", acquire) == "connection"
