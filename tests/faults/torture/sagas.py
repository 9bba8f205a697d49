"""Sagas under load while their processes are killed: `python -m tests.faults.torture.sagas`.

    make torture-sagas SAGAS=10000 KILLS=200 LOG=postgresql

Several processes place orders on two PostgreSQL servers and one log. Each order is a saga of
plain, barrier and transactional steps, and every third is declined and compensated. Every fifth
also has an awaited, an attached and a detached child. Processes are regularly killed with SIGKILL
and replaced. Some transactional steps get an `abort()` aimed at their commit, and the flushes of a
PostgreSQL log are slow for half of the time. Some second phases are slow or fail, and the successor
of each commit must still see its rows (I13).

For every ten orders there is a booking of `tests.faults.crash.bookings`, with a bug, a slow thread
or work that cannot be undone. It must be compensated only on purpose, and no effect may outlive
that. 0.9.0 promises neither, so it gets no bookings.

The exit code is 1 unless every saga ends in the expected state, as reported to its callers, with
the effects that `tests.faults.crash.saga_shop` checks, and the data agrees with every `abort()`.
It is also 1 if the 99th percentile of the time from a kill to the takeover exceeds three seconds.
The time to a saga's end has no target, because the orders in flight saturate the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import msgspec

from syncpoint._operations.cli.loader import open_journals
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.journal.codec import DELIVERY_FUNCTION
from tests.faults.crash import bookings
from tests.faults.crash.fork_server import ForkedProcess, ForkServer
from tests.faults.crash.harness import CrashHarness, two_servers
from tests.faults.crash.process import Plan
from tests.faults.crash.saga_shop import (
    CONTESTED,
    EFFECTS,
    HANDOFFS,
    RECEIPT_PREFIX,
    Effects,
    Shop,
    is_declined,
    list_children,
    read_effects,
)
from tests.faults.timing import pace
from tests.faults.torture.booking_evidence import Booking, Row, check_bookings, read_ending
from tests.faults.torture.commit_races import describe_aimed_aborts, slow_flushes
from tests.faults.torture.fleet import start_log
from tests.faults.torture.network import Network
from tests.faults.torture.saga_evidence import (
    MAX_TAKEOVER_SECONDS,
    AimedAbort,
    Kill,
    Order,
    Read,
    check,
    check_aborts,
    check_takeovers,
    doubled,
    final_state,
    list_takeover_seconds,
    measure_takeovers,
)
from tests.faults.torture.second_phases import SecondPhaseFaults
from tests.faults.torture.takeover import percentile
from tests.support.servers.postgres import query

PAGE = 500
ORDERS_PER_BOOKING = 10
FLUSH_PHASE_SECONDS = 3.0
SECOND_PHASE_SHARE = 0.1
SECOND_PHASE_SECONDS = (0.2, 0.5, 1.0)


class Load(msgspec.Struct, frozen=True):
    """The size of the workload and the number of kills."""

    sagas: int
    """The number of orders. Their children are additional."""
    kills: int
    processes: int = 4
    at_once: int = 8
    """Concurrent orders per process."""
    seed: int = 1
    aimed_aborts: float = 0.0
    """The share of transactional steps that get an `abort()` aimed at their commit."""
    bookings: int = 0
    planted: str = ""
    """A bug to plant in the processes."""

    def list_orders(self, slot: int) -> list[str]:
        """Return the orders that the processes of a slot place."""
        return [f"order-{slot}-{number}" for number in range(slot, self.sagas, self.processes)]

    def list_bookings(self, slot: int) -> list[str]:
        """Return the bookings that the processes of a slot place."""
        numbers = range(slot, self.bookings, self.processes)
        return [f"{bookings.PREFIX}-{slot}-{number}" for number in numbers]

    def list_work(self, slot: int) -> list[str]:
        """Return a slot's orders, with its bookings spread evenly among them."""
        shares = {
            name: index / len(names)
            for names in (self.list_orders(slot), self.list_bookings(slot))
            for index, name in enumerate(names)
        }
        return sorted(shares, key=shares.__getitem__)

    def list_sagas(self) -> list[str]:
        """Return the ids of all orders and children."""
        orders = [order for slot in range(self.processes) for order in self.list_orders(slot)]
        return orders + [child for order in orders for child in list_children(order)]


class WorkerPool:
    """The worker processes and the outcomes that they reported."""

    def __init__(
        self, harness: CrashHarness, urls: Mapping[str, str], log: str, load: Load
    ) -> None:
        self.reported: dict[str, list[SagaState]] = {}
        self.kills: list[Kill] = []
        self.abort_statuses: dict[str, str] = {}
        """The status that `abort()` returned, by transaction."""
        self.reads: dict[str, list[Read]] = {}
        self._harness = harness
        self._urls = urls
        self._log = log
        self._load = load
        self._random = random.Random(load.seed)
        self._at_work: dict[int, ForkedProcess] = {}
        self._killed: list[ForkedProcess] = []
        self._progress = asyncio.Condition()
        self._idle = 0

    async def run(self) -> None:
        """Run until every order has an outcome and all kills have happened."""
        async with asyncio.TaskGroup() as group:
            for slot in range(self._load.processes):
                group.create_task(self._run_slot(slot))
            if self._log.startswith("postgresql:"):
                group.create_task(self._slow_flushes_now_and_then())
            group.create_task(self._kill_now_and_then())

    @property
    def _all_are_idle(self) -> bool:
        return self._idle == self._load.processes

    async def _run_slot(self, slot: int) -> None:
        """Keep a slot's process running, until one has no orders left."""
        orders = self._load.list_work(slot)
        while True:
            process = await self._harness.nursery.start(
                Plan(
                    role="orders",
                    log=self._log,
                    many=tuple(name for name in orders if name not in self.reported),
                    occurrence=self._load.at_once,
                    aimed_aborts=self._load.aimed_aborts,
                    planted=self._load.planted,
                    release=self._harness.nursery.release,
                    **self._urls,
                )
            )
            if await self._read_output(slot, process):
                break
            self._collect_evidence(process)
        async with self._progress:
            self._idle += 1
            self._progress.notify_all()
            await self._progress.wait_for(lambda: self._all_are_idle)
        process.go_on()
        code = await process.ended()  # it may have been killed when it was just idle
        assert code == 0 or process in self._killed, self._harness.nursery.errors()
        self._collect_evidence(process)

    def _collect_evidence(self, process: ForkedProcess) -> None:
        self.abort_statuses.update(line.split() for line in process.tagged_lines("abort"))
        for line in process.tagged_lines("read"):
            saga, step, predecessor, *databases = line.split()
            self.reads.setdefault(saga, []).append(Read(step, predecessor, tuple(databases)))

    async def _read_output(self, slot: int, process: ForkedProcess) -> bool:
        """Read a process's output. Return True if it became idle, and False if it was killed."""
        while (line := await process.line()) is not None:
            tag, *rest = line.split()
            async with self._progress:
                if tag == "told":
                    self.reported.setdefault(rest[0], []).append(SagaState(rest[1]))
                elif tag == "open":
                    self._at_work[slot] = process
                self._progress.notify_all()
            await asyncio.sleep(0)  # let waiters react to this line before the next one
            if tag == "idle":
                self._at_work.pop(slot, None)
                return True
        await process.ended()
        assert process in self._killed, self._harness.nursery.errors()
        return False

    async def _slow_flushes_now_and_then(self) -> None:
        server, _, _ = self._log.partition("?")
        draw = random.Random(f"{self._load.seed} flushes")
        while not self._all_are_idle:
            async with slow_flushes(server, draw):
                await pace(FLUSH_PHASE_SECONDS)
            await pace(FLUSH_PHASE_SECONDS)

    async def _kill_now_and_then(self) -> None:
        sagas = len(self._load.list_sagas()) + self._load.bookings
        for number in range(1, self._load.kills + 1):
            due = number * sagas // (self._load.kills + 1)
            async with self._progress:
                await self._progress.wait_for(lambda due=due: len(self.reported) >= due)
                await self._progress.wait_for(lambda: self._at_work or self._all_are_idle)
                if not self._at_work:
                    return
                slot = self._random.choice(sorted(self._at_work))
                process = self._at_work.pop(slot)
                self._killed.append(process)
                process.signal(signal.SIGKILL)
                self.kills.append(Kill(slot, process.tagged_lines("open")[0], time.time() * 1000))


async def run(
    harness: CrashHarness, log: str, load: Load
) -> tuple[list[Order], list[Kill], list[AimedAbort]]:
    """Run the workload, and return the final orders, the kills and the aimed aborts."""
    for url in harness.direct.values():
        query(url, "DROP TABLE IF EXISTS effect, contested, handoff, booking, repair")
        query(url, EFFECTS)
        query(url, CONTESTED)
        query(url, HANDOFFS)
        query(url, bookings.TABLE)
        query(url, bookings.REPAIRS)
        query(url, "CREATE INDEX ON effect (saga)")
        query(url, "CREATE INDEX ON handoff (saga)")
    shop = Shop(log, **harness.direct)
    async with shop.coordinator:
        await shop.accounts.barriers.create()
    async with _disrupt_second_phases(harness, load.seed) as urls:
        workers = WorkerPool(harness, urls, log, load)
        await workers.run()
    orders = await _orders(harness, shop.coordinator, workers)
    return orders, workers.kills, _read_aborts(harness, workers)


@asynccontextmanager
async def _disrupt_second_phases(harness: CrashHarness, seed: int) -> AsyncIterator[dict[str, str]]:
    """Yield a URL for each database, on which some second phases are slow or fail."""
    faults = SecondPhaseFaults(seed, SECOND_PHASE_SHARE, SECOND_PHASE_SECONDS)
    urls = {}
    with ExitStack() as stack:
        for (name, url), server in zip(harness.direct.items(), harness.servers, strict=True):
            network = Network(server.port)
            await network.open()
            stack.callback(network.close)
            stack.enter_context(faults.injected([network]))
            urls[name] = network.url(url)
        yield urls


def _read_aborts(harness: CrashHarness, workers: WorkerPool) -> list[AimedAbort]:
    stored = {
        name: {row[0] for row in query(url, "SELECT transaction FROM contested")}
        for name, url in harness.direct.items()
    }
    return [
        AimedAbort(
            transaction, status, tuple(name for name in stored if transaction in stored[name])
        )
        for transaction, status in workers.abort_statuses.items()
    ]


async def read_bookings(harness: CrashHarness, log: str, load: Load) -> list[Booking]:
    """Return the bookings of a finished run."""
    rows: dict[str, list[Row]] = defaultdict(list)
    statement = "SELECT saga, what, process FROM booking ORDER BY position"
    for saga, what, process in query(harness.direct["ledger"], statement):
        rows[saga].append(Row(what, process))
    found = []
    async with open_journals(Shop(log, **harness.direct).coordinator) as sagas:
        for slot in range(load.processes):
            for name in load.list_bookings(slot):
                entries = await sagas.entries(await sagas.journal.find_saga(name))
                found.append(Booking(name, read_ending(entries), tuple(rows[name])))
    return found


async def _orders(
    harness: CrashHarness, coordinator: Coordinator, workers: WorkerPool
) -> list[Order]:
    effects = read_effects(harness.direct)
    orders = []
    async with open_journals(coordinator) as sagas:
        after = None
        while True:
            page = await sagas.journal.sagas(after, PAGE, unended_only=False)
            for run in page.runs:
                name = run.start.saga
                if name.startswith(RECEIPT_PREFIX) or run.start.definition == DELIVERY_FUNCTION:
                    continue  # the order's caller has awaited the receipt's result
                if run.start.definition.startswith(bookings.PREFIX):
                    workers.reported.pop(name, None)
                    continue
                entries = await sagas.entries(run)
                end, slot = final_state(entries), int(name.split("-")[1])
                began_ms = id_time_ms(TransactionId(run.start.run))
                orders.append(
                    Order(
                        name,
                        is_declined(name),
                        tuple(workers.reported.pop(name, ())),
                        end[0] if end else None,
                        effects.pop(name, Effects.none()),
                        measure_takeovers(slot, began_ms, entries, workers.kills),
                        end[1] - began_ms if end else 0.0,
                        tuple(workers.reads.get(name, ())),
                    )
                )
            after = page.after
            if after is None:
                break
    lost = [
        Order(name, is_declined(name), tuple(workers.reported.get(name, ())), None, Effects.none())
        for name in workers.reported.keys() | effects.keys()
    ]
    return orders + lost


def summary(orders: Sequence[Order], kills: Sequence[Kill], seconds: float) -> str:
    """Return a readable summary of the run."""
    compensated = sum(order.state is SagaState.COMPENSATED for order in orders)
    interrupted = [order for order in orders if order.takeovers_ms]
    durations = [order.took_ms / 1000 for order in orders]
    twice, children = doubled(orders), [order for order in orders if "." in order.name]
    lines = [
        f"{len(orders):,} sagas in {seconds:.0f} s, {len(orders) / seconds:.0f} a second; "
        f"{compensated:,} went back",
        f"{len(kills)} kills interrupted {len(interrupted):,} sagas",
        f"{len(children):,} sagas were children, of which "
        f"{sum(bool(child.takeovers_ms) for child in children):,} were interrupted",
        f"{sum(len(order.reads) for order in orders):,} steps read their predecessor's rows",
    ]
    if interrupted:
        takeovers = list_takeover_seconds(orders)
        p50, p99 = percentile(takeovers, 50), percentile(takeovers, 99)
        a_thousand = 1000 * twice / len(interrupted)
        lines += [
            f"from the kill to the takeover: p50 {p50:.2f} s, p99 {p99:.2f} s (wanted "
            f"{MAX_TAKEOVER_SECONDS:g}), longest {max(takeovers):.2f} s",
            f"a saga took p50 {percentile(durations, 50):.2f} s, p99 "
            f"{percentile(durations, 99):.2f} s in all",
            f"plain effects that happened once more: {twice}, {a_thousand:.0f} for 1,000 "
            "interrupted sagas; all others exactly once",
        ]
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.sagas")
    parser.add_argument("--sagas", type=int, default=10_000)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--at-once", type=int, default=8, help="of each process")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--aimed-aborts", type=float, default=0.2, help="the share of the steps")
    parser.add_argument("--log", default="sqlite", help="or postgresql, etcd, paxos and so on")
    parser.add_argument(
        "--release", choices=["0.9.0"], default="", help="run the processes on this release"
    )
    options = vars(parser.parse_args())
    log_kind = options.pop("log")
    release = options.pop("release")
    load = Load(**options, bookings=0 if release else options["sagas"] // ORDERS_PER_BOOKING)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="syncpoint-")))
        servers = stack.enter_context(two_servers())
        log = stack.enter_context(start_log(log_kind))
        fork_server = stack.enter_context(ForkServer(directory, release))
        harness = CrashHarness(servers, fork_server, directory)
        started = time.monotonic()
        orders, kills, aborts = asyncio.run(run(harness, log, load))
        violations = check(orders) + check_aborts(aborts) + check_takeovers(orders)
        booked = asyncio.run(read_bookings(harness, log, load))
        violations += check_bookings(booked)
        if len(orders) != len(load.list_sagas()):
            violations.append(f"the log has {len(orders)} sagas, not {len(load.list_sagas())}")
        print(summary(orders, kills, time.monotonic() - started))
        parked = sum(bool(booking.ending.has_parked) for booking in booked)
        print(f"{len(booked):,} bookings, of which {parked:,} were parked")
        print(describe_aimed_aborts(Counter(abort.status for abort in aborts)))
        print("\n".join(violations[:50]) or "Nothing was wrong.")
        return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
