"""A coordinator opens without a participant whose server is down."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    Sagas,
    Settings,
    SnapshotUnavailable,
    TransactionAborted,
)
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.coordinator.transaction.context import reset_current, set_current
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.kafka import Kafka
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until, until_blocking


class Ledger(Memory):
    """A participant that fails to open while it has a `fault`."""

    def __init__(self, fault: Exception | None) -> None:
        super().__init__("ledger")
        self.fault = fault

    async def open(self, binding: ParticipantBinding) -> str:
        await asyncio.sleep(0.02)  # timing: a slow login, which may take any longer
        if self.fault is not None:
            raise ConfigurationError(str(self.fault)) from self.fault
        return await super().open(binding)


def create_coordinator(participant, **settings) -> Coordinator:
    return Coordinator(
        "memory:", cluster="shop", participants=[participant], settings=Settings(**settings)
    )


def test_explicit_open_tolerates_an_outage_only_on_request() -> None:
    coordinator = create_coordinator(Ledger(ConnectionError("down")))
    with closing(coordinator.blocking), coordinator.blocking.transaction():
        assert coordinator.unreachable == {"ledger": "down"}
    with closing(coordinator.blocking):
        with pytest.raises(ConfigurationError, match="down"):
            coordinator.blocking.open()
        coordinator.blocking.open(tolerate_unreachable=True)
        assert coordinator.unreachable == {"ledger": "down"}


def test_misconfigured_participant_is_not_reported_as_an_outage() -> None:
    ledger = Ledger(ValueError("wrong mode"))
    coordinator = create_coordinator(ledger)
    with closing(coordinator.blocking):
        with pytest.raises(ConfigurationError, match="wrong mode"):
            coordinator.transactional(lambda: None)()
        coordinator.blocking.open(tolerate_unreachable=True)
        with pytest.raises(ConfigurationError, match="wrong mode"):
            coordinator.transactional(lambda: ledger.blocking.put("a", 1))()


def test_recover_fails_without_a_participant_unless_that_is_tolerated() -> None:
    ledger = Ledger(ConnectionError("down"))
    coordinator = create_coordinator(ledger)
    with closing(coordinator.blocking):
        for _ in range(2):
            with pytest.raises(ConfigurationError, match="down"):
                coordinator.blocking.recover()
        ledger.fault = None
        until_blocking(lambda: not coordinator.unreachable)
        assert coordinator.blocking.recover().clean
    ledger.fault = ConnectionError("down")
    with closing(coordinator.blocking):
        coordinator.blocking.open(tolerate_unreachable=True)
        assert coordinator.blocking.recover().unreachable == {"ledger": "down"}


@pytest.mark.parametrize("is_first_use", [False, True])
def test_snapshot_on_first_use_is_also_a_configuration_error(is_first_use: bool) -> None:
    ledger = Ledger(ConnectionError("down"))
    with closing(create_coordinator(ledger).blocking) as blocking:
        if not is_first_use:
            blocking.open(tolerate_unreachable=True)
        with pytest.raises(SnapshotUnavailable, match="down") as raised, blocking.snapshot(ledger):
            pass
    assert isinstance(raised.value, ConfigurationError) is is_first_use


def test_first_use_waits_for_a_slow_login() -> None:
    ledger = Ledger(None)
    coordinator = create_coordinator(ledger, scan_timeout=0.01)  # timing: it must not apply
    with closing(coordinator.blocking), coordinator.blocking.transaction():
        ledger.blocking.put("a", 1)
    assert ledger.committed == {"a": 1}


def test_first_use_continues_without_brokers() -> None:
    with socket.create_server(("127.0.0.1", 0)) as stopped:
        events = Kafka("events", f"127.0.0.1:{stopped.getsockname()[1]}", mode="prepared")
    coordinator = create_coordinator(events)
    with closing(coordinator.blocking):
        assert coordinator.transactional(lambda: "page")() == "page"
        with pytest.raises(TransactionAborted, match="start the brokers") as raised:
            coordinator.transactional(lambda: events.blocking.send("orders", b"1"))()
    assert raised.value.retryable


@virtual_clock
async def test_left_out_participant_is_reported_until_it_rejoins() -> None:
    ledger = Ledger(ConnectionError("down"))
    coordinator = create_coordinator(ledger)
    await coordinator.open(tolerate_unreachable=True)
    ledger.fault = ValueError("wrong password")
    await until(lambda: coordinator.unreachable == {"ledger": "wrong password"})
    with pytest.raises(TransactionAborted, match="wrong password"):
        async with coordinator.transaction() as transaction:
            await transaction.enlist(ledger)  # as a third party's adapter does
    assert coordinator._require_engine().cluster.build_heartbeat().unreachable == ("ledger",)
    ledger.fault = None
    await until(lambda: not coordinator.unreachable)
    assert coordinator._require_engine().cluster.build_heartbeat().unreachable == ()
    await coordinator.close()


@virtual_clock
async def test_called_service_prepares_a_participant_that_rejoined_during_the_call() -> None:
    ledger = Ledger(ConnectionError("down"))
    coordinator = create_coordinator(ledger)
    await coordinator.open(tolerate_unreachable=True)
    async with coordinator.transaction() as caller:
        callee = CalleeTransaction(coordinator._require_engine(), caller.id, 30)
        ledger.fault = None
        await until(lambda: not coordinator.unreachable)
        token = set_current(callee)
        await ledger.put("a", 1)
        reset_current(token)
        vote = await callee.vote(None)
    assert [branch.participant for branch in vote.branches] == ["ledger"]
    await coordinator.close()


@virtual_clock
async def test_function_may_continue_without_a_tolerated_participant() -> None:
    ledger = Ledger(ConnectionError("down"))
    orders = Memory("orders")
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, orders])
    await coordinator.open(tolerate_unreachable=True)
    async with coordinator.transaction():
        await orders.put("a", 1)
        with pytest.raises(ConfigurationError, match="is not open"):
            await ledger.put("a", 1)
    await coordinator.close()
    assert orders.committed == {"a": 1}


def test_first_use_of_a_participant_that_is_down_is_a_configuration_error() -> None:
    ledger = Ledger(ConnectionError("down"))
    coordinator = create_coordinator(ledger)
    with closing(coordinator.blocking), pytest.raises(ConfigurationError, match="down"):
        coordinator.transactional(lambda: ledger.blocking.put("a", 1))()


@virtual_clock
async def test_member_reports_a_problem_until_the_participant_rejoins() -> None:
    ledger = Ledger(ConnectionError("down"))
    coordinator = create_coordinator(ledger)
    await coordinator.open(tolerate_unreachable=True)
    await asyncio.sleep(30)
    assert coordinator._require_engine().cluster.build_heartbeat().problems == (
        "ledger cannot be reached",
    )
    ledger.fault = None
    await asyncio.sleep(30)
    assert coordinator._require_engine().cluster.build_heartbeat().problems == ()
    await coordinator.close()


@virtual_clock
@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_saga_waits_for_a_left_out_participant(is_wrapped: bool) -> None:
    ledger = Ledger(ConnectionError("down"))
    coordinator = create_coordinator(ledger)
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True, attempts=1)
    async def post() -> None:
        try:
            async with coordinator.transaction():
                await ledger.put("a", 1)
        except TransactionAborted as error:
            if is_wrapped:
                raise RuntimeError("not posted") from error
            raise

    @sagas.saga
    async def order() -> None:
        await post()

    await coordinator.open(tolerate_unreachable=True)
    asyncio.get_running_loop().call_later(60, setattr, ledger, "fault", None)
    await asyncio.wait_for(order(), 600)
    await coordinator.close()
    assert ledger.committed == {"a": 1}
