"""Enqueued sagas run in workers: on time, within a bound, spread out and despite kills."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from uuid import uuid4

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, TransactionError
from syncpoint._operations.cli import main
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.serialization.values import ArgumentsCodec
from syncpoint.saga.worker.discovery.queue import MAX_REWIND_DELAY, PASSED_ON, WorkQueue
from syncpoint.saga.worker.driver import SagaDriver
from syncpoint.testing import saga_clock
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@dataclass
class Ticket:
    code: str = field(default_factory=lambda: uuid4().hex)


class Process:
    def __init__(self, calls, *, run=True, bound=3):
        self.coordinator = Coordinator(
            "memory:", cluster="shop", settings=Settings(saga_concurrency=bound)
        )
        self.sagas = sagas = Sagas(self.coordinator, service="shop", run=run)
        self.running = self.peak = 0

        @sagas.step(harmless=True)
        async def work(number: int) -> int:
            calls.append((self, number))
            self.running += 1
            self.peak = max(self.peak, self.running)
            try:
                await asyncio.sleep(0.3)
            finally:
                self.running -= 1
            return number

        @sagas.saga
        async def job(number: int, pause: float = 0) -> int:
            if pause:
                await asyncio.sleep(pause)
            return await work(number)

        @sagas.step(harmless=True)
        async def delegate(number: int) -> int:
            return await (await job.with_id(f"child-{number}").enqueue(number)).result()

        @sagas.saga
        async def parent(number: int) -> int:
            return await delegate(number)

        @sagas.saga
        async def issue(ticket: Ticket) -> str:
            await work(int(ticket.code[:6], 16))
            return ticket.code

        self.job, self.parent = job, parent

    async def kill(self):
        self.sagas._runtime.abort(TransactionError("killed"))
        await self.coordinator.close()


class Cluster(AsyncExitStack):
    def __init__(self):
        super().__init__()
        self.calls = []

    async def add(self, **options):
        process = Process(self.calls, **options)
        await self.enter_async_context(process.coordinator)
        return process


@pytest.fixture(autouse=True)
def shared_log(monkeypatch):
    state, members = new_log_state(), {}
    monkeypatch.setattr(
        "syncpoint.coordinator.coordinator.open_log",
        lambda url: (MemoryLog(state), MemoryMembership(members)),
    )


async def results(handles, seconds=300):
    async with asyncio.timeout(seconds):
        return [await handle.result() for handle in handles]


async def simulate(seed):
    draw = Random(seed)
    async with Cluster() as cluster:
        client = await cluster.add(run=False)
        workers = [await cluster.add() for _ in range(3)]
        handles = [await client.sagas.enqueue("job", {"number": n}) for n in range(60)]
        for _ in range(2):
            await asyncio.sleep(draw.uniform(0.5, 1.0))
            await workers.pop(draw.randrange(3)).kill()
            workers.append(await cluster.add())
        assert await results(handles) == [*range(60)]
    assert client.peak == 0
    return {process for process, _ in cluster.calls}


async def test_all_finish_under_kills_on_several_workers():
    workers = await simulate(1)
    assert len(workers) >= 3
    assert max(worker.peak for worker in workers) <= 3


async def test_simulation_finds_an_ignored_bound(monkeypatch):
    monkeypatch.setattr(WorkQueue, "count_room", lambda self: 100)
    assert max(worker.peak for worker in await simulate(1)) > 3


async def test_takeovers_keep_the_bound_and_spread():
    async with Cluster() as cluster:
        first, workers = await cluster.add(), [await cluster.add() for _ in range(2)]
        ids = [(await first.job.start(n)).id for n in range(40)]
        await first.kill()
        await results(map(workers[0].sagas.handle, ids))
    assert all(0 < worker.peak <= 3 for worker in workers)
    assert set(Counter(n for process, n in cluster.calls if process is not first).values()) == {1}


async def test_parents_and_sleepers_take_no_room():
    async with Cluster() as cluster:
        worker = await cluster.add(bound=1)
        await worker.job.enqueue(9, pause=50)
        assert await results([await worker.parent.enqueue(n) for n in range(3)], 40) == [0, 1, 2]


async def test_event_does_not_start_it_early_and_cancellation_does_not_wait():
    async with Cluster() as cluster:
        client, _ = await cluster.add(run=False), await cluster.add()
        later = client.job.at(timedelta(seconds=30))
        kept, cancelled = await later.with_id("kept").enqueue(1), await later.enqueue(2)
        await client.sagas.send("kept", "go")
        await cancelled.cancel("not needed")
        with pytest.raises(SagaCompensated):
            await results([cancelled], 20)
        await asyncio.sleep(5)
        assert cluster.calls == []
        assert await results([kept]) == [1]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [({}, "'number' is missing"), ({"number": "x"}, "Expected `int`"), ({"n": 1}, "no parameter")],
)
async def test_invalid_arguments_park(arguments, reason):
    async with Cluster() as cluster:
        client, _ = await cluster.add(run=False), await cluster.add()
        with pytest.raises(TransactionError, match=f"parked.*invalid arguments.*{reason}"):
            await results([await client.sagas.enqueue("job", arguments)])


async def test_claim_validates_the_arguments_once(monkeypatch):
    validated = []
    encode_input = ArgumentsCodec.encode_input

    def record(codec, data):
        validated.append(data)
        return encode_input(codec, data)

    monkeypatch.setattr(ArgumentsCodec, "encode_input", record)
    coordinator = Coordinator("memory:", cluster="shop")
    client = Sagas(coordinator, run=False)
    async with Cluster() as cluster, coordinator:
        await cluster.add()
        handle = await client.enqueue("job", {"number": 1, "pause": 0.0}, service="shop")
        assert await results([handle]) == [1]
    assert len(validated) == 2  # by the claim, and for the function's call


async def test_takeover_sees_the_same_generated_default():
    async with Cluster() as cluster:
        client, first = await cluster.add(run=False), await cluster.add()
        handle = await client.sagas.enqueue("issue", {"ticket": {}})
        while not cluster.calls:
            await asyncio.sleep(0.05)
        await first.kill()
        await cluster.add()
        [code] = await results([handle])
    assert {number for _, number in cluster.calls} == {int(code[:6], 16)}


async def test_id_is_shared_by_name_and_function_and_transactions_decide():
    async with Cluster() as cluster:
        worker = await cluster.add()
        with pytest.raises(KeyError):
            async with worker.coordinator.transaction():
                await worker.job.enqueue(5)
                raise KeyError
        async with worker.coordinator.transaction():
            first = await worker.sagas.enqueue("job", {"number": 1}, id="a")
        assert await results([first, await worker.job.with_id("a").enqueue(1)]) == [1, 1]
        with pytest.raises(TransactionError, match="already exists"):
            await worker.job.with_id("a").enqueue(2)
    assert cluster.calls == [(worker, 1)]


async def test_fake_clock_skips_to_the_start_time():
    async with Cluster() as cluster:
        worker = await cluster.add()
        with saga_clock(worker.coordinator):
            assert await results([await worker.job.at(timedelta(days=2)).enqueue(1)], 20) == [1]


async def test_unelected_worker_claims_what_the_elected_cannot_read(monkeypatch):
    async with Cluster() as cluster:
        client, worker = await cluster.add(run=False), await cluster.add()
        duties = worker.coordinator._require_engine().duties
        monkeypatch.setattr(duties, "holds", lambda name: False)
        monkeypatch.setattr(duties, "is_called", lambda name: False)
        monkeypatch.setattr("syncpoint.coordinator.members.duties.TURN_SECONDS", 20.0)
        assert await results([await client.job.enqueue(1)], 100) == [1]


async def test_polls_skip_a_slow_start_of_the_index_but_find_a_saga_there(monkeypatch):
    async with Cluster() as cluster:
        client, worker = await cluster.add(run=False), await cluster.add()
        journal, slow_reads = worker.sagas._runtime.engine().journal, []
        read = journal.runnable_sagas

        async def read_past_deleted_rows(last_ms, after, *arguments, **options):
            if after is None:  # hide the saga from scans
                return []
            if after.due_ms == PASSED_ON:
                slow_reads.append(after)
                await asyncio.sleep(0.05)
            return await read(last_ms, after, *arguments, **options)

        monkeypatch.setattr(journal, "runnable_sagas", read_past_deleted_rows)
        await asyncio.sleep(10 * MAX_REWIND_DELAY)
        assert len(slow_reads) < 15
        handle = await client.job.at(timedelta(days=1)).enqueue(1)
        await journal.set_due_time((await journal.find_saga(handle.id)).start.run, 0, PASSED_ON)
        await asyncio.sleep(MAX_REWIND_DELAY + 1)
        assert (await journal.find_saga(handle.id)).due_ms != PASSED_ON


async def test_full_worker_counts_its_room_without_visiting_sagas(monkeypatch):
    async with Cluster() as cluster:
        worker, counted = await cluster.add(), []
        for number in range(10):
            await worker.job.start(number)
        with monkeypatch.context() as patch:
            patch.setattr(SagaDriver, "is_working", lambda *_: not counted.append(1))
            assert worker.sagas._runtime.engine().queue.count_room() <= 0
        assert not counted


async def test_saga_whose_takeover_was_killed_waits_for_room():
    async with Cluster() as cluster:
        first = await cluster.add()
        handle = await first.job.start(0)
        while not first.running:
            await asyncio.sleep(0.01)
        await first.kill()
        second = await cluster.add()
        while not second.running:
            await asyncio.sleep(0.01)
        await second.kill()
        third = await cluster.add(bound=1)
        queued = [await third.job.enqueue(number) for number in range(1, 30)]
        await results([third.sagas.handle(handle.id), *queued])
    assert third.peak == 1


def test_worker_command_rejects_a_client(monkeypatch, capsys):
    client = Process([], run=False).coordinator
    monkeypatch.setattr(
        "syncpoint._operations.cli.loader.ConfigOptions.load_for_service", lambda *_: client
    )
    assert main(["worker"]) == 2
    assert "Sagas(run=False)" in capsys.readouterr().err
