"""A background job survives every failure, and ends only when its task is cancelled."""

from __future__ import annotations

import asyncio
import logging

import pytest

from syncpoint.coordinator.runtime.scheduling import run_background_job
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def run_for(seconds, job):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job, seconds)


def scripted(outcomes):
    """Return a round that removes the first outcome, and raises it unless it is None."""

    async def run_round():
        if outcomes and (error := outcomes.pop(0)):
            raise error

    return run_round


def logged_errors(caplog):
    return [(record.job, record.error) for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize(("immediately", "rounds"), [(False, 2), (True, 3)])
async def test_job_runs_at_its_interval(immediately, rounds):
    outcomes = [None] * 10
    await run_for(25, run_background_job("purge", scripted(outcomes), 10, immediately=immediately))
    assert len(outcomes) == 10 - rounds


@pytest.mark.parametrize("kind", [KeyError, asyncio.CancelledError])
async def test_job_logs_unexpected_error_without_its_text_and_continues(kind, caplog):
    outcomes = [kind("card number"), None, kind("card number"), None]
    await run_for(10, run_background_job("purge", scripted(outcomes), 1))
    assert not outcomes
    assert logged_errors(caplog) == [("purge", kind.__name__)] * 2
    assert "card number" not in caplog.text


async def test_job_reports_expected_errors_without_hiding_others(caplog):
    counts = []
    job = run_background_job(
        "purge",
        scripted([OSError(), OSError(), KeyError(), None, OSError()]),
        1,
        expected=(OSError,),
        report=lambda error, failures: counts.append(failures),
    )
    await run_for(10, job)
    assert counts == [1, 2, 1]
    assert logged_errors(caplog) == [("purge", "KeyError")]


async def test_job_survives_failing_report(caplog):
    outcomes = [OSError(), None]
    job = run_background_job(
        "purge", scripted(outcomes), 1, expected=(OSError,), report=lambda error, failures: 1 / 0
    )
    await run_for(10, job)
    assert not outcomes
    assert logged_errors(caplog) == [("purge", "ZeroDivisionError")]


async def test_job_with_failing_wait_neither_spins_nor_floods_the_log(caplog):
    caplog.set_level(logging.DEBUG, "syncpoint")
    await run_for(10, run_background_job("purge", scripted([]), scripted([KeyError()] * 1000)))
    assert 10 < len(caplog.records) < 50
    assert len(logged_errors(caplog)) == 2


async def test_job_with_a_condition_ends_only_after_a_successful_round():
    outcomes = [KeyError(), None, None]
    await run_background_job("release", scripted(outcomes), 1, until=lambda: True)
    assert outcomes == [None]
