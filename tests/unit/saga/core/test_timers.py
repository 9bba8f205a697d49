"""Timers keep their meaning across deploys, and deadlines across outages."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from syncpoint.saga.core.model import SagaState
from syncpoint.testing import assert_replays
from tests.support.saga.deploys import DAY, Deploys, script
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

TRIAL = 30 * DAY


def limited(seconds, *parts, how="timeout"):
    """Return a script part that runs `parts` under a timeout, and notes if that expires."""

    async def work(deploy):
        for part in parts:
            await (deploy.note(part) if isinstance(part, str) else asyncio.sleep(part))

    async def part(deploy):
        try:
            if how == "wait_for":
                await asyncio.wait_for(work(deploy), seconds)
            elif how == "wait":
                _, pending = await asyncio.wait(
                    [asyncio.create_task(work(deploy))], timeout=seconds
                )
                if pending:
                    raise TimeoutError
            else:
                async with asyncio.timeout(seconds):
                    await work(deploy)
        except TimeoutError:
            await deploy.note("expired")

    return part


def concurrently(*delays):
    """Return a script part with one task for each (name, seconds): it sleeps and notes its name."""

    async def task(deploy, name, seconds):
        await asyncio.sleep(seconds)
        await deploy.note(name)

    return lambda deploy: asyncio.gather(*(task(deploy, *delay) for delay in delays))


async def optional_event(deploy):
    with suppress(TimeoutError):
        await deploy.event("coupon", timeout=5)


PARKING = {
    "sleep set to zero": ((5, TRIAL), (0, TRIAL)),
    "sleep removed": ((5, TRIAL, 7), (TRIAL, 7)),
    "one of two equal sleeps removed": ((5, 5, TRIAL), (5, TRIAL)),
    "sleep added before a finished one": ((5, TRIAL), (2, 5, TRIAL)),
    "sleep removed before two equal ones": ((5, TRIAL, TRIAL), (TRIAL, TRIAL)),
    "sleep added before two equal ones": ((DAY - 1, DAY - 1), (5, DAY - 1, DAY - 1)),
    "sleeps swapped": ((5, TRIAL), (TRIAL, 5)),
    "sleeps swapped around a step": ((5, "a", TRIAL), (TRIAL, "a", 5)),
    "event timeout removed": ((optional_event, TRIAL), (TRIAL,)),
    "sleep replaced by a timeout": ((5, TRIAL), (limited(5, TRIAL),)),
    "task removed": ((concurrently(("a", 5), ("b", TRIAL)),), (concurrently(("b", TRIAL)),)),
}

REPLAYING = {
    "unchanged": ((5, 5, "a", TRIAL), (5, 5, "a", TRIAL)),
    "finished sleep shortened": ((5, TRIAL), (2, TRIAL)),
    "finished sleep lengthened": ((5, "a", TRIAL), (DAY, "a", TRIAL)),
    "all durations changed": ((5, "a", 20 * DAY), (6, "a", TRIAL)),
    "sleep(0) added": ((5, TRIAL), (0, 5, 0, TRIAL)),
    "sleep(0) before the open sleep lengthened": ((0, TRIAL), (5, TRIAL)),
    "two sleeps added before the open sleep": (("a", TRIAL), ("a", 2, 3, TRIAL)),
    "timeout added around a sleep": ((5, TRIAL), (limited(60, 5), TRIAL)),
    "wait_for added around a step": (("a", 5, TRIAL), (limited(9, "a", how="wait_for"), 5, TRIAL)),
    "wait removed around a step": ((limited(9, "a", how="wait"), 5, TRIAL), ("a", 5, TRIAL)),
    "concurrent durations changed": (
        (concurrently(("a", 5), ("b", 7), ("c", TRIAL)),),
        (concurrently(("a", 6), ("b", 9), ("c", TRIAL)),),
    ),
    "tasks reordered": (
        (concurrently(("a", 5), ("b", TRIAL)),),
        (concurrently(("b", TRIAL), ("a", 5)),),
    ),
}


@pytest.mark.parametrize("change", PARKING)
async def test_ambiguous_timer_change_parks_the_saga(change):
    old, new = (script(*parts) for parts in PARKING[change])
    deploys = Deploys()
    await deploys.run(old, DAY)
    calls = list(deploys.calls)
    assert "the saga function has changed" in (await deploys.run(new, DAY)).parked
    assert deploys.calls == calls


@pytest.mark.parametrize("change", REPLAYING)
async def test_compatible_timer_change_keeps_the_end_of_the_trial(change):
    old, new = (script(*parts) for parts in REPLAYING[change])
    deploys = Deploys()
    await deploys.run(old, DAY)
    assert not (await deploys.run(new, DAY)).parked
    async with deploys.running(new) as deploy:  # replays what both versions recorded
        await deploy.advance(TRIAL - 2 * DAY - 60)
        assert "charge" not in deploys.calls
        await deploy.advance(120)
        assert (await deploy.course()).state is SagaState.COMPLETED
    assert "expired" not in deploys.calls
    assert len(deploys.calls) == len(set(deploys.calls))


async def test_version_keeps_a_removed_sleep_for_running_sagas():
    async def former_delay(deploy):
        if await deploy.sagas.version("no delay") == 0:
            await asyncio.sleep(5)

    deploys = Deploys()
    await deploys.run(script(5, TRIAL), DAY)
    assert not (await deploys.run(script(former_delay, TRIAL), DAY)).parked
    assert deploys.calls == []


async def guarded_step(deploy):
    if await deploy.sagas.version("tips") >= 1:
        await deploy.note("tips")


def in_task(*parts):
    """Return a script part that runs `parts` in a task, beside another that ends earlier."""

    async def task(deploy):
        for part in parts:
            await (asyncio.sleep(part) if isinstance(part, int) else part(deploy))

    return lambda deploy: asyncio.gather(asyncio.sleep(TRIAL // 2), task(deploy))


async def unanswered_event(deploy):
    with suppress(TimeoutError):
        await deploy.event("coupon", timeout=TRIAL)


GUARDED = {
    "sleep": lambda *added: ("a", *added, TRIAL),
    "first sleep": lambda *added: (*added, TRIAL),
    "timeout": lambda *added: (*added, limited(TRIAL, 2 * TRIAL)),
    "event timeout": lambda *added: (*added, unanswered_event),
    "task": lambda *added: (in_task(*added, TRIAL),),
    "task after a step": lambda *added: (in_task(lambda d: d.note("a"), *added, TRIAL),),
}


@pytest.mark.parametrize("wait", GUARDED)
async def test_guarded_step_keeps_the_due_time_of_a_pending_timer(wait):
    old, new = script(*GUARDED[wait]()), script(*GUARDED[wait](guarded_step))
    deploys = Deploys()
    await deploys.run(old, DAY)
    await assert_replays(deploys.define(new).coordinator)
    for body in (new, old, new):
        assert not (await deploys.run(body, DAY)).parked
    async with deploys.running(new) as deploy:
        await deploy.advance(TRIAL - 4 * DAY - 3600)
        assert "charge" not in deploys.calls
        await deploy.advance(7200)
        assert (await deploy.course()).state is SagaState.COMPLETED
    assert "tips" not in deploys.calls


@pytest.mark.parametrize("days", [2, 3])
async def test_guarded_step_after_a_pending_sleep_runs(days):
    deploys = Deploys()
    await deploys.run(script(2 * DAY, TRIAL), DAY)
    await deploys.run(script(days * DAY, guarded_step, TRIAL), 3 * DAY)
    assert deploys.calls == ["tips"]


@pytest.mark.parametrize(("has_passed", "expected"), [(True, "0"), (False, "2")])
async def test_version_in_synchronous_saga(has_passed, expected):
    def old_code(deploy):
        deploy.sagas.sleep(1)
        deploy.sagas.sleep(TRIAL)

    def new_code(deploy):
        version = deploy.sagas.blocking.version("gift", 2)
        old_code(deploy)
        deploy.note(str(version))

    deploys = Deploys()
    if has_passed:
        await deploys.run(old_code, DAY, is_sync=True)
    state = await deploys.run(new_code, TRIAL + DAY, is_sync=True)
    assert (state.state, deploys.calls) == (SagaState.COMPLETED, [expected])


async def test_version_is_kept_when_a_deploy_raises_newest():
    def code(newest):
        async def body(deploy):
            version = await deploy.sagas.version("gift", newest)
            await asyncio.sleep(TRIAL)
            await deploy.note(str(version))

        return body

    deploys = Deploys()
    await deploys.run(code(1), DAY)
    state = await deploys.run(code(2), TRIAL)
    assert (state.state, deploys.calls) == (SagaState.COMPLETED, ["1"])


async def test_overdue_timers_fire_in_the_order_of_their_due_times():
    body = script(limited(60, 5))
    deploys = Deploys()
    await deploys.run(body)
    await deploys.run(body, after=DAY)
    assert deploys.calls == ["charge"]


async def wait_for_event(deploy):
    await deploy.event("accepted")


async def event_timeout(deploy):
    await deploy.event("accepted", timeout=60)


async def enclosing_timeout(deploy):
    await asyncio.wait_for(deploy.event("accepted"), 60)


WAITS = {
    "saga deadline": (script(wait_for_event), 60),
    "saga deadline, sleep first": (script(5, wait_for_event), 60),
    "event timeout": (script(event_timeout), None),
    "wait_for": (script(enclosing_timeout), None),
}


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize(("sent_after", "calls"), [(59, ["charge"]), (61, [])])
async def test_event_sent_during_an_outage_is_judged_by_its_recorded_time(wait, sent_after, calls):
    body, timeout = WAITS[wait]
    deploys = Deploys()
    await deploys.run(body, timeout=timeout)
    await deploys.send("accepted", after=sent_after)
    journal_state = await deploys.run(body, after=DAY, timeout=timeout)
    assert journal_state.state is (SagaState.COMPLETED if calls else SagaState.COMPENSATED)
    assert deploys.calls == calls


async def test_timely_event_completes_a_saga_without_a_pivot():
    deploys = Deploys()
    await deploys.run(wait_for_event, timeout=60)
    await deploys.send("accepted", after=59)
    assert (await deploys.run(wait_for_event, after=DAY, timeout=60)).state is SagaState.COMPLETED


async def test_passed_deadline_starts_no_pivot_after_a_sleep():
    deploys = Deploys()
    await deploys.run(script(5), timeout=60)
    assert (await deploys.run(script(5), after=61, timeout=60)).state is SagaState.COMPENSATED
    assert deploys.calls == []


def pivot_under_timeout(*parts):
    """Return a saga body that handles the expiry of a timeout around its pivot, and then waits."""

    async def body(deploy):
        try:
            async with asyncio.timeout(60):
                await script(*parts)(deploy)
        except TimeoutError:
            await deploy.note("expired")
        await asyncio.sleep(TRIAL)

    return body


@pytest.mark.parametrize(
    ("parts", "calls"),
    [
        ((5,), ["expired"]),
        ((5, "a"), ["a", "expired"]),
        ((wait_for_event, "a"), ["a", "expired"]),
        ((wait_for_event,), ["charge"]),
    ],
)
async def test_timeout_that_expired_during_an_outage_starts_no_pivot(parts, calls):
    body = pivot_under_timeout(*parts)
    deploys = Deploys()
    await deploys.run(body)
    await deploys.send("accepted", after=1)
    await deploys.run(body, after=DAY)
    assert (await deploys.run(body, TRIAL + 1)).state is SagaState.COMPLETED
    assert deploys.calls == calls


async def test_overdue_timeout_of_another_task_does_not_prevent_the_pivot():
    async def body(deploy):
        await asyncio.gather(optional_event(deploy), script(2)(deploy))
        await asyncio.sleep(TRIAL)

    deploys = Deploys()
    await deploys.run(body)
    await deploys.run(body, after=DAY)
    assert (await deploys.run(body, TRIAL + 1)).state is SagaState.COMPLETED
    assert deploys.calls == ["charge"]


async def test_timeout_reads_an_event_that_the_worker_has_not_polled_yet():
    deploys = Deploys()
    async with deploys.running(script(event_timeout)) as worker:
        await deploys.send("accepted", after=0)
        await worker.advance(61)
    assert deploys.calls == ["charge"]


async def test_events_sent_during_an_outage_arrive_in_their_order():
    async def race(deploy):
        waits = [asyncio.create_task(deploy.event(name), name=name) for name in ("yes", "no")]
        (first,), _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        await deploy.note(first.get_name())

    deploys = Deploys()
    await deploys.run(race)
    await deploys.send("no", after=1)
    await deploys.send("yes", after=1)
    await deploys.run(race)
    assert deploys.calls == ["no"]
