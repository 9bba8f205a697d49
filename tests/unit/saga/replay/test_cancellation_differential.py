"""Random programs start the same steps at the same times as a saga and on plain asyncio.

On plain asyncio, a retriable step that is cancelled finishes and then raises the cancellation. A
saga raises it at the next wait, so programs wait again after each such step. Durations are random,
so that no two timers are due together.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from syncpoint.coordinator.runtime.asyncio_compat import has_cancelled_itself
from syncpoint.saga.core import events
from syncpoint.saga.core.model import (
    CancellationRaised,
    DeclaredError,
    JournalEntry,
    SagaFinished,
    StepAbandoned,
    StepResult,
    StepStarted,
)
from syncpoint.saga.core.protocol import SagaStateMachine
from syncpoint.saga.replay.loop import _DeterministicTask
from syncpoint.saga.serialization.signature import get_definition
from syncpoint.saga.worker.concurrency.thread_pool import SagaThreadPool
from syncpoint.saga.worker.evictable_function import EvictableFunction
from tests.support.marks import long
from tests.support.saga.manual_run import START_MS, new_sagas
from tests.support.virtual_time import VirtualLoop

LEAVES = ("step", "step", "step", "sleep", "fail")
BLOCKS = ("timeout", "wait_for", "group", "gather", "shield", "cancel", "sequence", "task", "catch")


class Declined(Exception):
    pass


def generate(rng, depth, names, *, may_clean_up=True):
    """Return a program as nested lists of kind, name, seconds and two parts."""
    kinds = (*BLOCKS, "timeout", "retriable", "retriable", "retriable", "finally")
    kind = rng.choice(kinds[: None if may_clean_up else -1] if depth else LEAVES)
    head = [kind, next(names), rng.randrange(1, 10**6)]
    # A saga would enter a `try` between a retriable step and the next wait.
    may_clean_up &= kind != "retriable"
    parts = range(2 if depth else 0)
    return head + [generate(rng, depth - 1, names, may_clean_up=may_clean_up) for _ in parts]


async def interpret(program, step, retriable):
    async def run(kind, name, seconds, first=None, second=None):
        match kind:
            case "step" | "fail":
                await step(name, seconds, kind == "fail")
            case "sleep":
                await asyncio.sleep(seconds)  # timing: on a virtual clock
            case "retriable":
                wrap = (lambda call: call, asyncio.create_task, asyncio.gather)[seconds % 3]
                await wrap(retriable(name, seconds, False))
                await run(*first)
            case "timeout":
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await run(*first)
                await run(*second)
            case "wait_for":
                with suppress(TimeoutError):
                    await asyncio.wait_for(run(*first), seconds)
                await run(*second)
            case "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(run(*first))
                    if seconds % 2:
                        await run(*second)
                    else:
                        group.create_task(run(*second))
            case "gather":
                await asyncio.gather(run(*first), run(*second))
            case "shield":
                await asyncio.shield(run(*first))
            case "task":
                await asyncio.create_task(run(*first))
            case "cancel":
                task = asyncio.create_task(run(*first))
                await asyncio.wait([task], timeout=seconds)
                task.cancel()
                await run(*second)
            case "sequence":
                await run(*first)
                await run(*second)
            case "catch":
                with suppress(Declined, ExceptionGroup):
                    await run(*first)
                await run(*second)
            case "finally":
                try:
                    await run(*first)
                finally:
                    await step(name, seconds, False)

    with suppress(Declined, ExceptionGroup):
        await run(*program)
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(others)


def run_on_asyncio(program):
    """Return the second in which each step starts."""
    started, deferred_until = {}, set()
    loop = VirtualLoop()
    loop.now = 0.0
    loop.set_exception_handler(lambda *_: None)  # programs leave exceptions unretrieved

    async def start(name):
        # A failed TaskGroup makes its task request the cancellation again.
        if loop.time() in deferred_until and has_cancelled_itself():
            await asyncio.sleep(0)
        started[name] = round(loop.time())

    async def plain_step(name, seconds, fails):
        await start(name)
        await asyncio.sleep(seconds)  # timing: on a virtual clock
        if fails:
            raise Declined

    async def plain_retriable(name, seconds, fails):
        await start(name)
        end, cancellation = loop.time() + seconds, None
        while loop.time() < end:
            try:
                await asyncio.sleep(end - loop.time())  # timing: on a virtual clock
            except asyncio.CancelledError as error:
                cancellation = error
        if cancellation is not None:
            deferred_until.add(loop.time())
            raise cancellation

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(interpret(program, plain_step, plain_retriable))
    return started


sagas = new_sagas()


@sagas.step(harmless=True, errors=(Declined,))
async def step(name: int, seconds: int, fails: bool) -> None: ...


@sagas.step(harmless=True, retriable=True)
async def retriable(name: int, seconds: int, fails: bool) -> None: ...


@sagas.saga
async def perform(seed: int) -> None:
    await interpret(program_of(seed), step, retriable)


def program_of(seed):
    return generate(Random(seed), 2 + seed % 4, count())


def run_as_saga(seed, recorded=()):
    """Continue a journal on a virtual clock; return it, and the second in which steps start."""
    journal, started, due = list(recorded), {}, {}
    now_ms = journal[-1].clock_ms if journal else START_MS
    token = f"{len(journal):016x}"
    machine = SagaStateMachine(token, "member", START_MS)
    arguments, _ = get_definition(perform).arguments_codec.encode((seed,), {})
    function = EvictableFunction(get_definition(perform), arguments, "run", SagaThreadPool(1))
    inputs = deque([events.JournalLoaded(tuple(journal))])
    while True:
        if not inputs:
            event = due.pop(min(due, key=lambda key: due[key].clock_ms))
            now_ms = max(now_ms, event.clock_ms)
            inputs.append(event)
        for action in machine.step(inputs.popleft()):
            match action:
                case events.StartFunction() | events.ResumeFunction():
                    commands = tuple(function.activate(action))
                    inputs.appendleft(events.ActivationCompleted(commands, function.outcome))
                case events.AppendEntry(number, appended):
                    journal.append(JournalEntry(token, now_ms, appended))
                    inputs.append(events.EntryRecorded(number, journal[-1]))
                    for event in appended:
                        if isinstance(event, StepStarted):
                            started[arguments_of(event)[0]] = round((now_ms - START_MS) / 1000)
                case events.CallStep(call, operation):
                    _, seconds, fails = arguments_of(call)
                    error = DeclaredError(get_definition(step).error_codec.encode(Declined()))
                    outcome = error if fails else StepResult(b"null")
                    end_ms = now_ms + seconds * 1000
                    due[call.step] = events.CallCompleted(call.step, operation, outcome, end_ms)
                case events.StartTimer(key, due_ms):
                    due[key] = events.TimerDue(key, due_ms)
                case events.CancelOperation(key):
                    if isinstance(call := due.pop(key, None), events.CallCompleted):
                        stopped = events.CallCompleted(key, call.operation, StepAbandoned(), now_ms)
                        inputs.append(stopped)
                case events.ReportOutcome():
                    return journal, started
                case events.ReleaseSaga(parked):
                    raise AssertionError(f"seed {seed} was parked: {parked}")


def arguments_of(call):
    args, kwargs = sagas._registry.get_step(call.name).arguments_codec.decode(call.arguments)
    return [*args, *kwargs.values()]


def events_of(journal, kind):
    return [event for entry in journal for event in entry.events if isinstance(event, kind)]


@pytest.mark.parametrize("seeds", [range(200), long(range(200, 3000))], ids=["sample", "all"])
def test_cancellation_starts_the_same_steps_as_on_asyncio_and_replays(seeds):
    deferring = 0
    for seed in seeds:
        journal, started = run_as_saga(seed)
        assert started == run_on_asyncio(program_of(seed)), seed
        unfinished = replace(journal[-1], events=journal[-1].events[:-1])
        replayed, _ = run_as_saga(seed, [*journal[:-1], unfinished])
        for kind in (StepStarted, SagaFinished):
            assert events_of(replayed, kind) == events_of(journal, kind), seed
        deferring += bool(events_of(journal, CancellationRaised))
    assert deferring > len(seeds) / 10


def test_lost_cancellation_is_detected(monkeypatch):
    monkeypatch.setattr(_DeterministicTask, "is_cancellation_due", False)
    assert any(run_as_saga(seed)[1] != run_on_asyncio(program_of(seed)) for seed in range(100))
