"""A saga that kills its process is parked, and the sagas that die with it are not."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import asynccontextmanager

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError, Unknown
from syncpoint.saga.core import interventions, model
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.worker.ownership import find_crashes
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Worker:
    """A process that dies `delay` seconds after it reaches `fault`."""

    def __init__(self, log, fault="", delay=0):
        self.coordinator = Coordinator(log, cluster="shop")
        self.sagas = sagas = Sagas(self.coordinator, service="documents")
        self.other = other = Sagas(self.coordinator, service="archive")
        self.dead, self.uploads = asyncio.Event(), set()

        async def reach(place):
            if place == fault:
                await asyncio.sleep(delay)
                self.kill()
                await asyncio.Event().wait()

        async def upload(name: str) -> None:
            self.uploads.add(name)
            await asyncio.Event().wait()

        @sagas.step
        async def render() -> None:
            await reach("step render")

        @render.compensation
        async def discard(result: Unknown | None) -> None:
            await reach("the compensation of render")

        @sagas.saga(errors=(ValueError,))
        async def publish() -> None:
            await render()
            raise ValueError("rejected")

        def define_backup(registry):
            step = registry.step(harmless=True, name=f"upload{registry is other}")(upload)

            @registry.saga(name=f"backup{registry is other}")
            async def backup(name: str) -> None:
                await step(name)

            return backup

        self.publish, self.backups = publish, [define_backup(sagas), define_backup(other)]

    def kill(self):
        for sagas in (self.sagas, self.other):
            sagas._runtime.abort(TransactionError("killed"))
        self.dead.set()

    async def survives(self, seconds):
        try:
            await asyncio.wait_for(self.dead.wait(), seconds)
        except TimeoutError:
            return True
        return False

    async def parked(self):
        return {s.id for sagas in (self.sagas, self.other) for s in await sagas.list() if s.parked}


@pytest.fixture
def start():
    log = f"memory:crashes-{secrets.token_hex(8)}"

    @asynccontextmanager
    async def start(*arguments):
        worker = Worker(log, *arguments)
        async with worker.coordinator:
            yield worker

    return start


async def count_deaths(start, fault, delay=0, innocents=0, lifetime=40):
    """Start the sagas, and replace the worker until one survives."""
    for deaths in range(30):
        async with start(fault, delay) as worker:
            if not deaths:
                for number in range(innocents):
                    await worker.backups[number % 2].with_id(f"b{number}").start(f"b{number}")
                await worker.publish.with_id("faulty").start()
            if await worker.survives(lifetime):
                assert await worker.parked() == {"faulty"}
                assert len(worker.uploads) == innocents
                return deaths
    pytest.fail("every worker died")


@pytest.mark.parametrize("fault", ["step render", "the compensation of render"])
async def test_crashing_saga_is_parked_until_it_is_resumed(start, fault):
    assert await count_deaths(start, fault, 0.1, lifetime=15) == 6
    async with start(fault) as worker:
        assert await worker.survives(2)
        handle = await worker.publish.with_id("faulty").start()
        with pytest.raises(TransactionError, match=f"5 processes died .* in {fault}.* resume"):
            await handle.result()
    async with start() as worker:
        journal = worker.sagas._runtime.engine().journal
        await intervene(journal, "faulty", lambda state: interventions.resume(state, "ada", "ok"))
        with pytest.raises(SagaCompensated, match="rejected"):
            await (await worker.publish.with_id("faulty").start()).result()


async def test_late_crash_parks_only_its_own_saga(start):
    await count_deaths(start, "step render", 7, innocents=1, lifetime=60)


@pytest.mark.parametrize(("kills", "closes"), [(2, 0), (0, 8), (2, 8)])
async def test_few_kills_and_clean_shutdowns_delay_no_takeover(start, kills, closes):
    async with start() as worker:
        await worker.backups[0].start("b")
        worker.kill()
    for number in range(kills + closes):
        async with start() as worker:
            assert await worker.survives(0.9)
            assert "b" in worker.uploads
            if number < kills - 1:
                worker.kill()


def test_owner_that_parks_a_saga_has_survived_it():
    notes = [model.TakeoverNoted(member, "on trial") for member in "abc"]
    entries = [model.JournalEntry("", 0, (event,)) for event in (*notes, model.SagaParked("bug"))]
    assert find_crashes(entries[:-1], ()).strikes == 3
    assert find_crashes(entries, ()).total == 0


async def test_crashing_saga_is_found_among_many_long_steps(start):
    # Each death after the third at least halves the sagas that share the blame.
    assert await count_deaths(start, "step render", 2, innocents=31, lifetime=300) <= 6 + 4


@pytest.mark.parametrize(("minutes", "extensions"), [(1, 4), (60, 1)])
def test_long_run_after_a_trial_clears_earlier_deaths(minutes, extensions):
    entries = [
        model.JournalEntry("", number * minutes * 60_000, (model.TakeoverNoted(member, stage),))
        for number, member in enumerate("abcd")
        for stage in ("on trial", "survived")
    ]
    assert find_crashes(entries, ()).survived_trials == extensions
    assert find_crashes(entries[::2], ()).strikes == 4  # however slowly workers are restarted
