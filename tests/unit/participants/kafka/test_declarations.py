"""`Kafka.consumer` and `run_consumers` reject mistakes before anything connects."""

from __future__ import annotations

import re
import subprocess
import sys
from functools import partial

import pytest

from syncpoint import ConfigurationError, testing
from syncpoint.kafka import Consumer, Kafka, run_consumers
from syncpoint.participants.kafka.consumer.declared import list_declared


def synchronous(*arguments): ...


async def asynchronous(*arguments): ...


def generator(record):
    yield


class AsyncCallable:
    async def __call__(self, record): ...


@pytest.fixture
def events():
    return Kafka("events", "kafka.invalid:9092", mode="prepared")


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        (synchronous, {"topics": []}, "one topic or more"),
        (synchronous, {"group": ""}, "group must be"),
        (synchronous, {"attemps": 3}, "did you mean.*attempts"),
        (synchronous, {"attempts": 3}, "attempts needs on_failure"),
        (synchronous, {"attempts": 0, "on_failure": synchronous}, "at least 1"),
        (synchronous, {"on_failure": synchronous}, "set attempts"),
        (synchronous, {"concurrency": 0}, "concurrency must be"),
        (synchronous, {"records_per_transaction": "1"}, "records_per_transaction must be"),
        (synchronous, {"timeout": "5"}, "timeout is '5'"),
        (synchronous, {"start": "first"}, "start must be"),
        (synchronous, {"enable_auto_commit": True}, "set by the Consumer"),
        (synchronous, {"value_deserializer": "json"}, "must be functions"),
        (synchronous, {"blocking": "no"}, "True or False"),
        (synchronous, {"attempts": 1, "on_failure": asynchronous}, "on_failure.*`def`"),
        (asynchronous, {"attempts": 1, "on_failure": synchronous}, "on_failure.*`async def`"),
        (asynchronous, {"on_deserialization_error": synchronous}, "same kind"),
        (asynchronous, {"blocking": True}, "is a coroutine function"),
        (synchronous, {"retry_backoff": 5}, "attempts, use backoff"),
        (generator, {}, "is a generator"),
        (lambda self, record: None, {}, "only argument"),
        (None, {}, "must be a function"),
    ],
)
def test_declaration_rejects_mistake(events, handler, options, message):
    with pytest.raises(ConfigurationError, match=message):
        events.consumer(**{"topics": "orders", "group": "billing"} | options)(handler)
    assert not list_declared(testing.coordinator(events))


@pytest.mark.parametrize(
    ("handler", "given", "expected"),
    [
        (synchronous, None, True),
        (asynchronous, None, False),
        (partial(asynchronous, 1), None, False),
        (AsyncCallable(), None, False),
        (lambda record: asynchronous(1, record), False, False),
    ],
)
def test_declaration_infers_blocking(events, handler, given, expected):
    assert events.consumer("orders", group="billing", blocking=given)(handler) is handler
    (declared,) = list_declared(testing.coordinator(events))
    assert declared.consumer._handlers.blocking is expected


def test_declaration_rejects_second_handler_of_group(events):
    events.consumer("orders", group="billing")(synchronous)
    with pytest.raises(ConfigurationError, match="already has the handler synchronous"):
        events.consumer("refunds", group="billing")(asynchronous)


def test_blocking_consumer_rejects_asynchronous_callback(events):
    options = {"blocking": True, "attempts": 1, "on_failure": asynchronous}
    with pytest.raises(ConfigurationError, match="is a coroutine function"):
        Consumer(testing.coordinator(events), events, "orders", "billing", **options)


def test_run_consumers_raises_before_a_task_could_hide_it(events):
    coordinator = testing.coordinator(events)
    with pytest.raises(ConfigurationError, match="no consumer is declared"):
        run_consumers(coordinator)
    with pytest.raises(ConfigurationError, match="in mode outbox"):
        run_consumers(coordinator, relay=True)
    events.consumer("orders", group="billing", timeout=10**6)(synchronous)
    with pytest.raises(ConfigurationError, match="max_timeout"):
        run_consumers(coordinator)


def test_testing_and_worker_import_without_aiokafka():
    program = (
        "import sys; sys.modules['aiokafka'] = None\n"
        "import syncpoint.testing, syncpoint._operations.cli.daemons"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *(
            ({"topics": topics}, "Patterns are not supported")
            for topics in ("^a.*", re.compile("a"), "a,b", ["a", " b"], "a\n", "..", "a" * 250)
        ),
        *(({"backoff": each}, "seconds above 0") for each in (0, "5", True, 1e6, float("nan"))),
        ({"value_deserializer": asynchronous}, "value_deserializer is asynchronous"),
        ({"key_deserializer": AsyncCallable()}, "key_deserializer is asynchronous"),
    ],
)
def test_decorator_and_consumer_reject_mistake(events, options, message):
    arguments = {"topics": "orders", "group": "billing"} | options
    with pytest.raises(ConfigurationError, match=message):
        events.consumer(**arguments)(synchronous)
    with pytest.raises(ConfigurationError, match=message):
        Consumer(testing.coordinator(events), events, blocking=True, **arguments)


def test_backoff_needs_a_consumer_that_retries(events):
    with pytest.raises(ConfigurationError, match="set attempts"):
        Consumer(testing.coordinator(events), events, "orders", "billing", backoff=5)
    events.consumer("orders", "billing", backoff=5)(synchronous)
    (declared,) = list_declared(testing.coordinator(events))
    assert declared.consumer._backoff == 5
