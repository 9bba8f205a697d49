"""A saga function receives one response at a time and issues commands in deterministic order."""

from __future__ import annotations

import asyncio
from uuid import UUID

import pytest

from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.saga.core.events import FunctionRaised, FunctionReturned, StepRejected, TimerElapsed
from syncpoint.saga.core.model import CompensationCause, StepId, StepResult
from tests.support.saga.manual_run import START_MS, ManualRun, new_sagas

sagas = new_sagas()


class SoldOut(Exception):
    """The item is out of stock."""


@sagas.step(errors=(SoldOut,), harmless=True)
async def book(what: str) -> str:
    return what


@sagas.step(retriable=True)
async def ship(what: str) -> str:
    return what


def test_sequential_steps() -> None:
    @sagas.saga
    async def trip(city: str) -> str:
        hotel = await book(f"hotel in {city}")
        return await book(f"taxi to {hotel}")

    played = ManualRun(sagas, trip, "Rome")
    assert played.asked == ["book(hotel in Rome)"]
    assert played.result("book", "Roma") == ["book(taxi to Roma)"]
    assert played.outcome is None
    assert played.result("book", "Luigi") == []
    assert played.outcome == FunctionReturned(b'"Luigi"')


def test_parallel_steps_are_issued_together_and_resumed_individually() -> None:
    @sagas.saga
    async def both() -> list[str]:
        async def two(name: str) -> str:
            return await ship(await book(name))

        return await asyncio.gather(two("a"), two("b"))

    played = ManualRun(sagas, both)
    assert played.asked == ["book(a)", "book(b)"]
    (_, second) = played.open
    assert second.startswith("book:")
    assert played.result("book", "a2") == ["ship(a2)"]
    assert played.result("book", "b2") == ["ship(b2)"]
    assert played.result("ship", "a3") == []
    played.result("ship", "b3")
    assert played.outcome == FunctionReturned(b'["a3","b3"]')


def test_identical_calls_are_numbered_in_order() -> None:
    @sagas.saga
    async def twice() -> None:
        await asyncio.gather(book("a"), book("a"), book("b"))

    first, second, other = ManualRun(sagas, twice).open
    assert (first.rpartition(":")[0], first[-2:], second[-2:]) == (second[:-2], ":0", ":1")
    assert other.rpartition(":")[0] != first.rpartition(":")[0]


def test_declared_error_is_raised_unchanged() -> None:
    @sagas.saga
    async def careful() -> str:
        try:
            return await book("the last one")
        except SoldOut as error:
            return f"sold out: {error}"

    played = ManualRun(sagas, careful)
    played.declared("book", SoldOut("yesterday"))
    assert played.outcome == FunctionReturned(b'"sold out: yesterday"')


def test_undeclared_exception_keeps_name_and_message() -> None:
    @sagas.saga
    async def careless() -> None:
        await book("a")

    played = ManualRun(sagas, careless)
    played.failed("book", "ValueError", "no such room")
    assert isinstance(played.outcome, FunctionRaised)
    assert played.outcome.cause == CompensationCause("ValueError", "no such room")


def test_declared_error_that_ends_saga_is_decodable() -> None:
    @sagas.saga
    async def careless() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(book("a"))

    played = ManualRun(sagas, careless)
    played.declared("book", SoldOut("yesterday"))
    assert isinstance(played.outcome, FunctionRaised)
    cause = played.outcome.cause
    assert (cause.error, cause.message, cause.step) == ("SoldOut", "yesterday", "book")
    assert isinstance(sagas._registry.get_step("book").error_codec.decode(cause.value), SoldOut)


def test_wait_first_completed_abandons_other_steps() -> None:
    @sagas.saga
    async def race() -> str:
        tasks = [asyncio.create_task(book(name)) for name in "abcdefgh"]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
        return done.pop().result()

    played = ManualRun(sagas, race)
    assert played.result("book", "won") == ["give up book"] * 7
    for _ in range(7):
        assert played.outcome is None, "it goes on when all of them are undone"
        played.given_up("book")
    assert played.outcome == FunctionReturned(b'"won"')


def test_as_completed_starts_in_list_order() -> None:
    @sagas.saga
    async def all_of_them() -> str:
        names = [chr(97 + number) for number in range(20)]
        return "".join([await future for future in asyncio.as_completed([book(n) for n in names])])

    played = ManualRun(sagas, all_of_them)
    assert played.asked == [f"book({chr(97 + number)})" for number in range(20)]
    for number in reversed(range(20)):
        result = StepResult(sagas._registry.get_step("book").result_codec.encode(chr(97 + number)))
        played.answer(list(played.open)[number], result)
    assert played.outcome == FunctionReturned(b'"tsrqponmlkjihgfedcba"')


def test_as_completed_rejects_generator() -> None:
    @sagas.saga
    async def generated() -> None:
        calls = [book(name) for name in "ab"]
        try:
            for each in asyncio.as_completed(call for call in calls):
                await each
        finally:
            for call in calls:
                call.close()

    outcome = ManualRun(sagas, generated).outcome
    assert isinstance(outcome, FunctionRaised)
    assert outcome.cause.error == "ConfigurationError"
    assert "give it a list" in outcome.cause.message


def test_task_group_failure_abandons_siblings() -> None:
    @sagas.saga
    async def group() -> str:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(book("a"))
                tasks.create_task(ship("b"))
                tasks.create_task(book("c"))
        except ExceptionGroup as failed:
            return str(failed.exceptions)
        return "all"

    played = ManualRun(sagas, group)
    assert played.failed("book") == ["give up ship", "give up book"]
    played.given_up("book")
    assert played.outcome is None, "the retriable step holds the cancellation back"
    played.result("ship", "b")
    assert played.outcome == FunctionReturned(b"\"(StepFailed('OSError', 'gone'),)\"")


def test_timeout_abandons_step_before_raising() -> None:
    @sagas.saga
    async def patient() -> str:
        try:
            async with asyncio.timeout(60):
                await book("a")
        except TimeoutError:
            return "too late"
        return "in time"

    played = ManualRun(sagas, patient)
    assert played.asked == ["sleep(60)", "book(a)"]
    assert played.wake(60) == ["give up book"]
    assert played.outcome is None
    played.given_up("book")
    assert played.outcome == FunctionReturned(b'"too late"')

    in_time = ManualRun(sagas, patient)
    assert in_time.result("book", "a") == ["no sleep"]
    assert in_time.outcome == FunctionReturned(b'"in time"')


def test_retriable_step_returns_after_timeout() -> None:
    @sagas.saga
    async def patient() -> str:
        async with asyncio.timeout(60):
            return await ship("a")

    played = ManualRun(sagas, patient)
    assert played.wake(60) == ["give up ship"]
    played.result("ship", "arrived")
    assert played.outcome == FunctionReturned(b'"arrived"')


def test_wait_for_abandons_step() -> None:
    @sagas.saga
    async def patient() -> str:
        try:
            return await asyncio.wait_for(book("a"), 5)
        except TimeoutError:
            return "too late"

    played = ManualRun(sagas, patient)
    assert played.wake(5) == ["give up book"]
    played.given_up("book")
    assert played.outcome == FunctionReturned(b'"too late"')


def test_asyncio_events_locks_and_queues() -> None:
    @sagas.saga
    async def workshop() -> list[str]:
        lock, ready, queue = asyncio.Lock(), asyncio.Event(), asyncio.Queue[str]()

        async def produce() -> None:
            for name in "ab":
                async with lock:
                    await queue.put(await book(name))
            ready.set()

        async def consume() -> list[str]:
            await ready.wait()
            async with lock:
                return [queue.get_nowait(), await ship("c")]

        return (await asyncio.gather(produce(), consume()))[1]

    played = ManualRun(sagas, workshop)
    assert played.asked == ["book(a)"]
    assert played.result("book", "a") == ["book(b)"]
    assert played.result("book", "b") == ["ship(c)"]
    played.result("ship", "c")
    assert played.outcome == FunctionReturned(b'["a","c"]')


def test_clock_follows_last_response() -> None:
    @sagas.saga
    async def slow() -> list[float]:
        loop, started = asyncio.get_running_loop(), sagas.now().timestamp()
        times = [loop.time()]
        await book("a")
        times.append(loop.time())
        await asyncio.sleep(3)  # timing: a saga timer, which the test fires
        times.append(sagas.now().timestamp())
        return [instant - started for instant in times]

    played = ManualRun(sagas, slow)
    played.now_ms += 2000
    played.result("book", "a")
    (sleep,) = played.open
    played.now_ms = START_MS  # another machine, whose clock is behind
    played.answer(sleep, TimerElapsed())
    assert played.outcome == FunctionReturned(b"[0.0,2.0,5.0]"), (
        "a sleep is never shorter than asked for"
    )


def test_random_values_are_deterministic_per_run() -> None:
    @sagas.saga
    async def lottery() -> tuple[float, float, UUID, UUID]:
        return sagas.random(), sagas.random(), sagas.uuid(), sagas.uuid()

    first, again, other = (ManualRun(sagas, lottery, run=run).outcome for run in ("1", "1", "2"))
    assert first == again != other
    assert isinstance(first, FunctionReturned)
    assert len(set(first.value.split(b","))) == 4


def test_version_does_not_reorder_other_commands() -> None:
    @sagas.saga
    async def changed() -> None:
        async def first() -> None:
            if await sagas.version("gift") == 0:
                await book("a")
            else:
                await asyncio.gather(book("gift"), book("a"))
            assert await sagas.version("gift", 7) <= 1, "one answer for the whole saga"

        await asyncio.gather(first(), book("b"))

    old = ManualRun(sagas, changed)
    assert old.asked == ["version(gift, 1)"], "nothing runs before it is answered"
    assert old.versions(0) == ["book(a)", "book(b)"]
    new = ManualRun(sagas, changed)
    assert new.versions(1) == ["book(b)", "book(gift)", "book(a)"]


def test_unexpected_response_raises_protocol_error() -> None:
    @sagas.saga
    async def one() -> None:
        await book("a")

    played = ManualRun(sagas, one)
    with pytest.raises(ProtocolError, match="does not wait for sleep:0"):
        played.run.resume(StepId("sleep:0"), TimerElapsed(), START_MS)


def test_rejected_step_raises_in_saga_function() -> None:
    @sagas.saga
    async def early() -> None:
        with pytest.raises(ConfigurationError, match="after the pivot"):
            await ship("a")

    played = ManualRun(sagas, early)
    played.answer(next(iter(played.open)), StepRejected("ship() comes after the pivot"))
    assert played.outcome == FunctionReturned(b"null")
