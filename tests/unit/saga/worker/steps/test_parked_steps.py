"""By default, a step that runs out of attempts waits for an operator."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import AsyncExitStack, suppress
from unittest.mock import patch

import msgspec
import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    SagaCompensated,
    Sagas,
    StepFailed,
    TransactionError,
)
from syncpoint._operations.admin.sagas import survey_sagas
from syncpoint.saga.core import interventions, marks
from syncpoint.saga.journal.monitor import SagaMonitor
from syncpoint.saga.journal.store import intervene
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

DEADLINE = 20
SETTINGS = msgspec.structs.replace(FAST_SETTINGS, sweep_interval=2.0)
KINDS = {
    "plain": {"harmless": True},
    "transactional": {"transactional": True, "harmless": True},
    "pivot": {"transactional": True, "pivot": True},
}
every_kind = pytest.mark.parametrize("kind", KINDS)


class Declined(Exception):
    pass


class Payments:
    """A process whose step `charge` raises `error`, or hangs if that is `TimeoutError`."""

    def __init__(self, log, calls, kind="plain", deadline=None, default="park", **options):
        self.coordinator = Coordinator(log, cluster="shop", settings=SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="payments", exhausted=default)
        self.error = KeyError

        @sagas.step
        async def hold(seconds: int) -> None:
            await asyncio.sleep(seconds)
            calls.append("hold")

        @hold.compensation
        async def release(result: object, seconds: int) -> None:
            calls.append("release")

        @sagas.step(errors=(Declined,), timeout=5, **{"attempts": 2, **KINDS[kind], **options})
        async def charge() -> None:
            calls.append("charge")
            if self.error is TimeoutError:
                await asyncio.Event().wait()
            if self.error:
                raise self.error

        @sagas.saga(timeout=deadline)
        async def pay() -> str:
            await hold(0)
            with suppress(StepFailed):  # must not defeat a cancellation
                await charge()
                return "paid"
            return "unpaid"

        @sagas.saga
        async def pay_concurrently() -> str:
            with suppress(TimeoutError):
                async with asyncio.timeout(DEADLINE):
                    await asyncio.gather(charge(), hold(10))
                    return "paid"
            return "late"

        @sagas.step(harmless=True)
        async def await_payment() -> str:
            return await self.pay()

        @sagas.saga
        async def pay_in_step() -> str:
            return await await_payment()

        self.pay_in_step = pay_in_step
        self.pay = pay.with_id("payment")
        self.pay_concurrently = pay_concurrently.with_id("payment")

    async def act(self, action, saga="payment"):
        engine = self.sagas._runtime.engine()
        result = await intervene(
            engine.journal, saga, lambda state: action(state, "ada", "why"), engine.clock.now_ms
        )
        assert result.event is not None, result.message

    async def list_stuck(self):
        members = self.coordinator._require_engine().cluster.known_members
        return (await survey_sagas(self.coordinator, SagaMonitor(), members)).groups


class Orders:
    """Another service, whose saga calls `pay`."""

    def __init__(self, log, calls):
        self.coordinator = Coordinator(log, cluster="shop", settings=SETTINGS)
        sagas = Sagas(self.coordinator, service="orders")

        @sagas.remote("payments", errors=(Declined,))
        async def pay() -> str: ...

        @sagas.saga(timeout=DEADLINE)
        async def order() -> str:
            return await pay()

        self.order = order


@pytest.fixture
def calls():
    return []


@pytest.fixture
async def launch(calls):
    log = f"memory:{uuid.uuid4().hex}"
    async with AsyncExitStack() as stack:

        async def launch(service=Payments, **options):
            process = service(log, calls, **options)
            await stack.enter_async_context(process.coordinator)
            return process

        yield launch


async def expect_parked(call, error="KeyError"):
    with pytest.raises(TransactionError, match=f"parked, step charge ran out of attempts: {error}"):
        await call()


@every_kind
@pytest.mark.parametrize("action", [interventions.resume, marks.retry])
async def test_resume_gives_the_step_all_its_attempts_again(launch, calls, kind, action):
    process = await launch(kind=kind)
    await expect_parked(process.pay)
    await process.act(action)
    await expect_parked(process.pay)
    process.error = None
    await process.act(action)
    assert await process.pay() == "paid"
    assert calls == ["hold", *["charge"] * 5]


@every_kind
async def test_step_timeout_parks(launch, kind):
    process = await launch(kind=kind)
    process.error = TimeoutError
    await expect_parked(process.pay, "")


@every_kind
@pytest.mark.parametrize("action", [interventions.compensate, interventions.cancel])
async def test_operator_compensates_without_another_attempt(launch, calls, kind, action):
    process = await launch(kind=kind)
    await expect_parked(process.pay)
    await process.act(action)
    with pytest.raises(SagaCompensated, match="ada: why"):
        await process.pay()
    assert calls == ["hold", "charge", "charge", "release"]


@every_kind
@pytest.mark.parametrize("downtime", [None, 1, DEADLINE])
async def test_deadline_compensates_without_an_operator(launch, calls, kind, downtime):
    process = await launch(kind=kind, deadline=DEADLINE)
    await expect_parked(process.pay)
    if downtime:
        await process.coordinator.close()
        await asyncio.sleep(downtime)
        process = await launch(kind=kind, deadline=DEADLINE)
    await asyncio.sleep(DEADLINE)
    assert calls == ["hold", "charge", "charge", "release"]
    with pytest.raises(SagaCompensated, match="took longer"):
        await process.pay()


@pytest.mark.parametrize("deadline", [None, 3600])
async def test_saga_is_listed_by_its_error_and_resumes_long_after_a_restart(launch, deadline):
    first = await launch(deadline=deadline)
    await expect_parked(first.pay)
    await first.coordinator.close()
    second = await launch(deadline=deadline)
    second.error = None
    await asyncio.sleep(90)  # long enough to be unloaded
    assert not second.sagas._runtime.engine().drivers
    (group,) = await second.list_stuck()
    assert (group.kind, group.failure.error) == ("parked saga", "KeyError")
    await second.act(interventions.resume)
    assert await second.pay() == "paid"


@pytest.mark.parametrize(("kind", "downtime"), [("plain", None), ("pivot", 1), ("pivot", 100)])
async def test_deadline_compensates_an_unloaded_saga(launch, calls, kind, downtime):
    process = await launch(kind=kind, deadline=80)
    deadline = asyncio.create_task(asyncio.sleep(81))
    await expect_parked(process.pay)
    await asyncio.sleep(10)
    assert not process.sagas._runtime.engine().drivers
    if downtime:
        await process.coordinator.close()
        await asyncio.sleep(downtime)
        await launch(kind=kind, deadline=80)
    await asyncio.sleep(20)
    assert ("release" in calls) == deadline.done()
    await deadline
    assert calls == ["hold", "charge", "charge", "release"]


@pytest.mark.parametrize("deadline", [None, 3600])
async def test_census_counts_an_unloaded_saga_as_parked(launch, deadline):
    process = await launch(deadline=deadline)
    await expect_parked(process.pay)
    stats = process.coordinator._require_engine().stats.sagas
    stats.is_exported = True
    await asyncio.sleep(20)
    assert not process.sagas._runtime.engine().drivers
    (census,) = stats.censuses.values()
    counts = census.functions["pay"].counts
    assert (counts["parked"], counts["waiting"]) == (1, 0)


async def test_step_that_awaits_a_parked_saga_does_not_poll_the_log(launch):
    process = await launch()
    parent = await process.pay_in_step.start()
    await asyncio.sleep(3)
    journal = process.sagas._runtime.engine().journal
    with patch.object(journal, "find_saga", wraps=journal.find_saga) as find_saga:
        await asyncio.sleep(3)
    find_saga.assert_not_called()
    process.error = None
    await process.act(interventions.resume)
    assert await parent.result() == "paid"


@pytest.mark.parametrize("change", [{"default": "compensate"}, {"attempts": 1}, {"attempts": 5}])
async def test_step_keeps_its_options_across_a_deploy(launch, calls, change):
    first = await launch()
    await expect_parked(first.pay)
    await first.coordinator.close()
    second = await launch(**change)
    await second.act(interventions.resume)
    await expect_parked(second.pay)
    assert calls == ["hold", *["charge"] * 4]


async def test_concurrent_step_and_timeout_continue(launch, calls):
    process = await launch()
    await expect_parked(process.pay_concurrently)
    await asyncio.sleep(DEADLINE)
    assert await process.pay_concurrently() == "late"
    assert calls == ["charge", "charge", "hold"]


async def test_step_can_opt_out(launch):
    assert await (await launch(exhausted="compensate")).pay() == "unpaid"


async def test_step_can_opt_in(launch):
    await expect_parked((await launch(default="compensate", exhausted="park")).pay)


@pytest.mark.parametrize("options", [{"default": "Park"}, {"exhausted": True}])
def test_invalid_option_names_the_choices(options):
    with pytest.raises(ConfigurationError, match=r"exhausted is .*'compensate' or 'park'"):
        Payments("memory:", [], **options)


@every_kind
async def test_declared_error_compensates_child_and_parent(launch, calls, kind):
    (await launch(kind=kind)).error = Declined
    with pytest.raises(SagaCompensated, match="Declined"):
        await (await launch(Orders)).order()
    assert calls == ["hold", "charge", "release"]


async def test_parent_waits_until_its_child_is_resumed(launch):
    payments = await launch()
    order = await (await launch(Orders)).order.start()
    await asyncio.sleep(DEADLINE / 2)
    (group,) = await payments.list_stuck()
    payments.error = None
    await payments.act(interventions.resume, group.sagas[0].status.saga)
    assert await order.result() == "paid"


@every_kind
@pytest.mark.parametrize("cause", ["took longer", "not wanted"])
async def test_parent_that_is_undone_compensates_its_parked_child(launch, calls, kind, cause):
    await launch(kind=kind)
    order = await (await launch(Orders)).order.start()
    if cause == "not wanted":
        await asyncio.sleep(DEADLINE / 2)
        await order.cancel(cause)
    with pytest.raises(SagaCompensated, match=cause):
        await order.result()
    assert calls == ["hold", "charge", "charge", "release"]
