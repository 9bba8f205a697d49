"""A saga function receives one response at a time and issues commands in deterministic order."""

from __future__ import annotations

import asyncio
import sys
from uuid import UUID

import pytest

from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.saga.core.commands import (
    FunctionRaised,
    FunctionReturned,
    StepRejected,
    TimerElapsed,
)
from syncpoint.saga.core.model import CompensationCause, StepId, StepResult
from tests.support.saga_runs import BEGAN_MS, Played, definitions

sagas = definitions()


class SoldOut(Exception):
    """The item is out of stock."""


@sagas.step(errors=(SoldOut,), harmless=True)
async def book(what: str) -> str:
    return what


@sagas.step(retriable=True)
async def ship(what: str) -> str:
    return what


def test_steps_one_after_the_other() -> None:
    @sagas.saga
    async def trip(city: str) -> str:
        hotel = await book(f"hotel in {city}")
        return await book(f"taxi to {hotel}")

    played = Played(sagas, trip, "Rome")
    assert played.asked == ["book(hotel in Rome)"]
    assert played.result("book", "Roma") == ["book(taxi to Roma)"]
    assert played.outcome is None
    assert played.result("book", "Luigi") == []
    assert played.outcome == FunctionReturned(b'"Luigi"')


def test_parallel_steps_are_asked_for_together_and_answered_one_by_one() -> None:
    @sagas.saga
    async def both() -> list[str]:
        async def two(name: str) -> str:
            return await ship(await book(name))

        return await asyncio.gather(two("a"), two("b"))

    played = Played(sagas, both)
    assert played.asked == ["book(a)", "book(b)"]
    (_, second) = played.open
    assert second.startswith("book:")
    assert played.result("book", "a2") == ["ship(a2)"]
    assert played.result("book", "b2") == ["ship(b2)"]
    assert played.result("ship", "a3") == []
    played.result("ship", "b3")
    assert played.outcome == FunctionReturned(b'["a3","b3"]')


def test_equal_calls_are_told_apart_by_their_order() -> None:
    @sagas.saga
    async def twice() -> None:
        await asyncio.gather(book("a"), book("a"), book("b"))

    first, second, other = Played(sagas, twice).open
    assert (first.rpartition(":")[0], first[-2:], second[-2:]) == (second[:-2], ":0", ":1")
    assert other.rpartition(":")[0] != first.rpartition(":")[0]


def test_what_a_step_declares_comes_as_itself() -> None:
    @sagas.saga
    async def careful() -> str:
        try:
            return await book("the last one")
        except SoldOut as error:
            return f"sold out: {error}"

    played = Played(sagas, careful)
    played.declared("book", SoldOut("yesterday"))
    assert played.outcome == FunctionReturned(b'"sold out: yesterday"')


def test_any_other_exception_comes_by_its_name_and_text() -> None:
    @sagas.saga
    async def careless() -> None:
        await book("a")

    played = Played(sagas, careless)
    played.failed("book", "ValueError", "no such room")
    assert played.outcome == FunctionRaised(CompensationCause("ValueError", "no such room"))


def test_a_declared_error_that_ends_the_saga_can_be_rebuilt_for_its_caller() -> None:
    @sagas.saga
    async def careless() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(book("a"))

    played = Played(sagas, careless)
    played.declared("book", SoldOut("yesterday"))
    assert isinstance(played.outcome, FunctionRaised)
    cause = played.outcome.cause
    assert (cause.error, cause.message, cause.step) == ("SoldOut", "yesterday", "book")
    assert isinstance(sagas.steps["book"].errors.decode(cause.value), SoldOut)


def test_the_first_of_several_is_enough() -> None:
    @sagas.saga
    async def race() -> str:
        tasks = [asyncio.create_task(book(name)) for name in "abcdefgh"]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)
        return done.pop().result()

    played = Played(sagas, race)
    assert played.result("book", "won") == ["give up book"] * 7
    for _ in range(7):
        assert played.outcome is None, "it goes on when all of them are undone"
        played.given_up("book")
    assert played.outcome == FunctionReturned(b'"won"')


def test_as_completed_begins_in_the_order_of_its_list() -> None:
    @sagas.saga
    async def all_of_them() -> str:
        names = [chr(97 + number) for number in range(20)]
        return "".join([await future for future in asyncio.as_completed([book(n) for n in names])])

    played = Played(sagas, all_of_them)
    assert played.asked == [f"book({chr(97 + number)})" for number in range(20)]
    for number in reversed(range(20)):
        result = StepResult(sagas.steps["book"].result.encode(chr(97 + number)))
        played.answer(list(played.open)[number], result)
    assert played.outcome == FunctionReturned(b'"tsrqponmlkjihgfedcba"')


def test_as_completed_is_refused_where_the_order_is_lost() -> None:
    @sagas.saga
    async def generated() -> None:
        calls = [book(name) for name in "ab"]
        try:
            for each in asyncio.as_completed(call for call in calls):
                await each
        finally:
            for call in calls:
                call.close()

    outcome = Played(sagas, generated).outcome
    assert isinstance(outcome, FunctionRaised)
    if sys.version_info < (3, 12):  # asyncio itself takes no generator there
        assert outcome.cause.error == "TypeError"
    else:
        assert outcome.cause.error == "ConfigurationError"
        assert "give it a list" in outcome.cause.message


def test_a_failed_sibling_gives_the_others_up() -> None:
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

    played = Played(sagas, group)
    assert played.failed("book") == ["give up ship", "give up book"]
    played.given_up("book")
    assert played.outcome is None, "the retriable step holds the cancellation back"
    played.result("ship", "b")
    assert played.outcome == FunctionReturned(b"\"(StepFailed('OSError', 'gone'),)\"")


def test_a_timeout_gives_its_step_up_before_it_is_raised() -> None:
    @sagas.saga
    async def patient() -> str:
        try:
            async with asyncio.timeout(60):
                await book("a")
        except TimeoutError:
            return "too late"
        return "in time"

    played = Played(sagas, patient)
    assert played.asked == ["sleep(60)", "book(a)"]
    assert played.wake(60) == ["give up book"]
    assert played.outcome is None
    played.given_up("book")
    assert played.outcome == FunctionReturned(b'"too late"')

    in_time = Played(sagas, patient)
    assert in_time.result("book", "a") == ["no sleep"]
    assert in_time.outcome == FunctionReturned(b'"in time"')


def test_a_step_that_cannot_be_given_up_returns_after_the_timeout() -> None:
    @sagas.saga
    async def patient() -> str:
        async with asyncio.timeout(60):
            return await ship("a")

    played = Played(sagas, patient)
    assert played.wake(60) == ["give up ship"]
    played.result("ship", "arrived")
    assert played.outcome == FunctionReturned(b'"arrived"')


def test_wait_for_gives_up_too() -> None:
    @sagas.saga
    async def patient() -> str:
        try:
            return await asyncio.wait_for(book("a"), 5)
        except TimeoutError:
            return "too late"

    played = Played(sagas, patient)
    assert played.wake(5) == ["give up book"]
    played.given_up("book")
    assert played.outcome == FunctionReturned(b'"too late"')


def test_events_locks_and_queues() -> None:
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

    played = Played(sagas, workshop)
    assert played.asked == ["book(a)"]
    assert played.result("book", "a") == ["book(b)"]
    assert played.result("book", "b") == ["ship(c)"]
    played.result("ship", "c")
    assert played.outcome == FunctionReturned(b'["a","c"]')


def test_the_clock_is_that_of_the_last_answer() -> None:
    @sagas.saga
    async def slow() -> list[float]:
        loop, started = asyncio.get_running_loop(), sagas.now().timestamp()
        times = [loop.time()]
        await book("a")
        times.append(loop.time())
        await asyncio.sleep(3)
        times.append(sagas.now().timestamp())
        return [instant - started for instant in times]

    played = Played(sagas, slow)
    played.now_ms += 2000
    played.result("book", "a")
    (sleep,) = played.open
    played.now_ms = BEGAN_MS  # another machine, whose clock is behind
    played.answer(sleep, TimerElapsed())
    assert played.outcome == FunctionReturned(b"[0.0,2.0,5.0]"), (
        "a sleep is never shorter than asked for"
    )


def test_chance_is_the_same_for_one_run_and_another_for_the_next() -> None:
    @sagas.saga
    async def lottery() -> tuple[float, float, UUID, UUID]:
        return sagas.random(), sagas.random(), sagas.uuid(), sagas.uuid()

    first, again, other = (Played(sagas, lottery, run=run).outcome for run in ("1", "1", "2"))
    assert first == again != other
    assert isinstance(first, FunctionReturned)
    assert len(set(first.value.split(b","))) == 4


def test_a_version_is_asked_for_without_changing_the_order_of_the_rest() -> None:
    @sagas.saga
    async def changed() -> None:
        async def first() -> None:
            if await sagas.version("gift") == 0:
                await book("a")
            else:
                await asyncio.gather(book("gift"), book("a"))
            assert await sagas.version("gift", 7) <= 1, "one answer for the whole saga"

        await asyncio.gather(first(), book("b"))

    old = Played(sagas, changed)
    assert old.asked == ["version(gift, 1)"], "nothing runs before it is answered"
    assert old.versions(0) == ["book(a)", "book(b)"]
    new = Played(sagas, changed)
    assert new.versions(1) == ["book(b)", "book(gift)", "book(a)"]


def test_an_answer_that_nobody_waits_for_is_a_bug() -> None:
    @sagas.saga
    async def one() -> None:
        await book("a")

    played = Played(sagas, one)
    with pytest.raises(ProtocolError, match="does not wait for sleep:0"):
        played.run.resume(StepId("sleep:0"), TimerElapsed(), BEGAN_MS)


def test_a_refused_step_is_told_to_the_function() -> None:
    @sagas.saga
    async def early() -> None:
        with pytest.raises(ConfigurationError, match="after the pivot"):
            await ship("a")

    played = Played(sagas, early)
    played.answer(next(iter(played.open)), StepRejected("ship() comes after the pivot"))
    assert played.outcome == FunctionReturned(b"null")
