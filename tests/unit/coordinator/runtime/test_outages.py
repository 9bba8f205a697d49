"""The limits of retrying a participant's outage."""

from __future__ import annotations

import pytest

from syncpoint import OutcomeUnknown, SagaCompensated, TransactionError
from syncpoint.coordinator.model import TransactionId
from syncpoint.coordinator.runtime.outages import mark_database_outage, mark_service_outage
from syncpoint.coordinator.transaction.retries import is_retryable
from tests.support.saga.ordering import Shop
from tests.support.virtual_time import virtual_clock


def create_outage() -> Exception:
    error = ConnectionResetError()
    error.__context__ = LookupError("Order matching query does not exist")
    mark_service_outage(error)
    return error


def test_network_error_is_retryable_only_for_a_participant() -> None:
    assert is_retryable(create_outage())
    assert not is_retryable(ConnectionResetError())


@pytest.mark.parametrize("link", ["__cause__", "__context__"])
def test_own_exception_after_a_handled_outage_is_not_retryable(link: str) -> None:
    error = ValueError("the order is declined")
    setattr(error, link, create_outage())
    assert not is_retryable(error)


def test_bug_in_a_connect_listener_is_not_retryable() -> None:
    with pytest.raises(KeyError) as raised, mark_database_outage():
        raise KeyError("tenant")
    assert not is_retryable(raised.value)


def test_outage_that_left_the_outcome_unknown_is_not_retryable() -> None:
    error = TransactionError("failed")
    error.__cause__ = OutcomeUnknown("no answer", transaction_id=TransactionId("id"))
    error.__cause__.__context__ = create_outage()
    assert not is_retryable(error)


@virtual_clock
async def test_service_outage_uses_up_the_attempts_of_a_saga_step() -> None:
    shop = Shop()
    outages = [create_outage() for _ in range(3)]

    @shop.sagas.step(harmless=True, attempts=2, exhausted="compensate")
    async def call() -> None:
        if outages:
            raise outages.pop()

    @shop.sagas.saga
    async def job() -> None:
        await call()

    async with shop.coordinator:
        with pytest.raises(SagaCompensated):
            await job()
    assert len(outages) == 1
