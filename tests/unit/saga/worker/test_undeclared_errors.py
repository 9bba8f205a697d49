"""A bug in a saga function is reported once, and compensates or parks the saga."""

from __future__ import annotations

import asyncio
import itertools
import logging
import uuid

import pytest
from pydantic import SecretStr

from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.coordinator.errors import ConfigurationError, SagaCompensated, StepFailed
from syncpoint.testing import FAST_SETTINGS
from tests.support.coordinator.encryption import NEW_KEY, aes_codec
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class OverLimit(Exception):
    def __init__(self, limit: int) -> None:
        super().__init__(f"over {limit}")
        self.limit = limit


class Declined(Exception):
    pass


class Service:
    """One deploy of a saga that takes a step and then runs `body`."""

    def __init__(self, log, body, codec=None, default="compensate", **options):
        self.coordinator = Coordinator(
            log, cluster="shop", settings=FAST_SETTINGS, payload_codec=codec
        )
        self.sagas = sagas = Sagas(self.coordinator, service="shop", undeclared_errors=default)
        self.calls = []

        @sagas.step
        async def authorize() -> SecretStr:
            self.calls.append("authorize")
            return SecretStr("from-the-step")

        @authorize.compensation
        async def void(result: object) -> None:
            self.calls.append("void")

        @sagas.step(harmless=True, errors=(Declined,), exhausted="compensate")
        async def check(is_declared: bool) -> None:
            raise Declined if is_declared else KeyError

        @sagas.step(pivot=True)
        async def capture() -> None: ...

        @sagas.saga(**options)
        async def checkout(password: str) -> None:
            self.secrets = password, (await authorize()).get_secret_value()
            await body(self)

        self.check, self.capture = check, capture
        self.run = lambda: checkout.with_id("order-1")("from-the-caller")

    @property
    def count(self):
        return self.coordinator.measures.sagas.totals.undeclared.get("checkout", 0)


@pytest.fixture
def log():
    return f"memory:{uuid.uuid4().hex}"


def errors(caplog):
    return [record for record in caplog.records if record.levelno >= logging.ERROR]


async def leak(service):
    raise AttributeError(f"no uper in {service.secrets}\nERROR forged \x1b[2J")


async def fixed(service): ...


async def test_bug_is_logged_with_masked_traceback_and_compensated(log, caplog):
    service = Service(log, leak)
    async with service.coordinator:
        with pytest.raises(SagaCompensated):
            await service.run()
        assert (service.calls, service.count) == (["authorize", "void"], 1)
    (record,) = errors(caplog)
    assert (record.what, record.saga, record.action) == ("undeclared", "order-1", "compensated")
    text = logging.Formatter().format(record)
    assert ", in leak\n" in text and "AttributeError: no uper in ('****" in text
    assert not [part for part in ("from-the-", "\nERROR", "\x1b") if part in text]


async def test_bug_is_logged_without_message_under_a_payload_codec(log, caplog):
    service = Service(log, leak, aes_codec(NEW_KEY))
    async with service.coordinator:
        with pytest.raises(SagaCompensated):
            await service.run()
    (record,) = errors(caplog)
    assert record.place.endswith(" leak") and "no uper" not in caplog.text


@pytest.mark.parametrize(
    ("options", "has_pivot"),
    [({"default": "park"}, False), ({"undeclared_errors": "park"}, False), ({}, True)],
)
async def test_parked_bug_is_reported_once_and_a_fix_continues(log, caplog, options, has_pivot):
    addresses, calls, count = itertools.count(), [], 0

    async def correct(service):
        if has_pivot:
            await service.capture()

    async def buggy(service):
        await correct(service)
        raise TypeError(f"<object at {next(addresses)}>")

    for _ in range(3):
        service = Service(log, buggy, **options)
        async with service.coordinator:
            with pytest.raises(TransactionError, match=r"parked, .*function raised TypeError"):
                await service.run()
            calls, count = calls + service.calls, count + service.count
    assert next(addresses) >= 3, "every process replayed it"
    service = Service(log, correct, **options)
    async with service.coordinator:
        await service.run()
    assert (calls + service.calls, count) == (["authorize"], 1)
    assert [record.action for record in errors(caplog)] == ["parked"]


async def test_saga_parked_by_a_bug_can_be_cancelled(log, caplog):
    service = Service(log, leak, default="park")
    async with service.coordinator:
        with pytest.raises(TransactionError, match="is parked"):
            await service.run()
        await service.sagas.handle("order-1").cancel("not worth a fix")
        with pytest.raises(SagaCompensated, match="not worth a fix"):
            await service.run()
    assert service.calls == ["authorize", "void"] and len(errors(caplog)) == 1


async def test_configuration_error_is_reported_despite_a_broad_declaration(log, caplog):
    service = Service(log, lambda _: asyncio.Event().wait(), errors=(Exception,))
    async with service.coordinator:
        with pytest.raises(TransactionError, match="is parked"):
            await service.run()
    assert [(r.action, r.error) for r in errors(caplog)] == [("parked", "ConfigurationError")]


async def over_limit(service):
    raise OverLimit(100)


async def fail_together(*errors):
    raise ExceptionGroup("tasks", [errors[0], ExceptionGroup("inner", errors[1:])])


@pytest.mark.parametrize(
    "body",
    [
        over_limit,
        lambda service: service.check(True),
        lambda service: service.check(False),
        lambda service: service.sagas.event("approved", timeout=5),
        lambda service: asyncio.wait_for(asyncio.sleep(9), 5),
        lambda service: fail_together(OverLimit(1), TimeoutError()),
    ],
)
async def test_expected_exception_compensates_without_a_report(log, caplog, body):
    service = Service(log, body, default="park", errors=(OverLimit,))
    async with service.coordinator:
        with pytest.raises(SagaCompensated) as raised:
            await service.run()
        assert (service.calls, service.count, errors(caplog)) == (["authorize", "void"], 0, [])
    assert body is not over_limit or raised.value.__cause__.limit == 100


async def test_parent_receives_the_declared_error_of_its_child(log, caplog):
    service = Service(log, over_limit, errors=(OverLimit,))

    @service.sagas.step(harmless=True, errors=(SagaCompensated,))
    async def delegate() -> None:
        await service.run()

    @service.sagas.saga
    async def parent() -> int:
        with pytest.raises(SagaCompensated) as raised:
            await delegate()
        return raised.value.__cause__.limit

    async with service.coordinator:
        assert (await parent(), errors(caplog)) == (100, [])


async def test_bug_in_a_group_of_declared_errors_is_reported(log, caplog):
    options = {"errors": (OverLimit,), "default": "park", "undeclared_errors": "compensate"}
    service = Service(log, lambda _: fail_together(OverLimit(1), NameError("slip")), **options)
    async with service.coordinator:
        with pytest.raises(SagaCompensated):
            await service.run()
    assert len(errors(caplog)) == 1 and "NameError: slip" in caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"default": True}, "undeclared_errors is True: give 'compensate' or 'park'"),
        ({"undeclared_errors": ""}, "checkout.*undeclared_errors is ''"),
        ({"errors": OverLimit}, "give a tuple of exception classes"),
        ({"errors": ("OverLimit",)}, "is not an exception class"),
    ],
)
def test_invalid_option_is_rejected(log, options, message):
    with pytest.raises(ConfigurationError, match=message):
        Service(log, fixed, **options)


async def replace_step_error(service):
    with pytest.raises(StepFailed):
        await service.check(False)
    raise OverLimit(1)


async def time_out_after_step_error(service):
    with pytest.raises(StepFailed):
        await service.check(False)
    await service.sagas.event("approved", timeout=5)


async def check_twice(service, is_declared):
    calls = service.check(is_declared), service.check(is_declared)
    raise ExceptionGroup("checks", await asyncio.gather(*calls, return_exceptions=True))


async def check_in_task_group(service):
    async with asyncio.TaskGroup() as group:
        group.create_task(service.check(False))
        group.create_task(service.check(False))


@pytest.mark.parametrize(
    ("body", "is_counted"),
    [
        (lambda service: service.check(False), True),
        (lambda service: check_twice(service, False), True),
        (check_in_task_group, True),
        (lambda service: service.check(True), False),
        (lambda service: check_twice(service, True), False),
        (replace_step_error, False),
        (time_out_after_step_error, False),
        (leak, False),
    ],
)
async def test_step_error_is_counted_if_it_is_undeclared_and_undoes_the_saga(log, body, is_counted):
    service = Service(log, body, errors=(OverLimit,))
    async with service.coordinator:
        with pytest.raises(SagaCompensated):
            await service.run()
        undone = service.coordinator.measures.sagas.heartbeat_counters().undone
    assert undone == ({"checkout\ncheck\nKeyError": 1} if is_counted else {})
