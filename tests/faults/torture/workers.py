"""Enqueued sagas, the saga outbox and a concurrency limit, while the workers are killed.

    make torture-workers SAGAS=10000 KILLS=30 AIMED=30 LOG=postgresql

A client without the sagas' code enqueues orders for three `syncpoint worker` processes. Each order
calls a service through a limit of 20. Some calls are retried, and every tenth order is compensated.
The exit status is 1 unless every order ends correctly and the service counts at most 20 concurrent
calls from living processes. Calls that it still works on for a killed process are shown separately.

Every fourth order goes through the saga outbox, with the inboxes and events of `saga_outbox`. The
aimed faults of `move_faults` kill or pause a worker while it moves those rows. `PLANTED=1` makes
the limit one too high, and `REPEATS=1` plants a bug in that move.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from random import Random

import msgspec

from syncpoint import SagaState
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.torture import saga_outbox
from tests.faults.torture.fleet import (
    SERVICE,
    Call,
    CountingService,
    Fleet,
    is_declined,
    print_verdict,
    run_fleet,
    start_log,
)
from tests.faults.torture.move_faults import MoveFaults
from tests.faults.torture.saga_outbox import Application, Received

CLIENTS = 16
OUTBOX_CLIENTS = 4
"""That many of the clients enqueue on their own connections."""
OUTBOX_LEAD = 200
"""They stay at most so many orders ahead of the service, so that rows move during the whole run."""


class Load(msgspec.Struct, frozen=True):
    """The size of a run."""

    sagas: int
    kills: int
    concurrency: int = 20
    latency: float = 0.1
    """Seconds for a call. It must be long enough for the limit to be the bottleneck."""
    seed: int = 1
    planted: bool = False
    aimed: int = 0
    """The number of faults that are aimed at a worker that moves rows."""
    repeats_events: bool = False


def check(
    load: Load, states: Sequence[tuple[str, SagaState]], calls: Sequence[Call], peak: int
) -> list[str]:
    """Return the violations, given the state of each saga and the service's records."""
    violations = []
    if peak > load.concurrency:
        violations.append(f"the service had {peak} concurrent calls, not {load.concurrency}")
    if len(states) != load.sagas:
        violations.append(f"the log has {len(states)} sagas, not {load.sagas}")
    keys: dict[int, dict[str, set[str]]] = defaultdict(dict)
    for call in calls:
        keys[call.number].setdefault(call.operation, set()).add(call.token)
    state_by_id = dict(states)
    for number in range(load.sagas):
        state, counts = SagaState.COMPLETED, {"charge": 1}
        if is_declined(number):
            state, counts = SagaState.COMPENSATED, {"charge": 1, "refund": 1}
        if (actual := state_by_id.get(f"order-{number}")) is not state:
            violations.append(f"order {number} is {actual}, not {state}")
        if (seen := {name: len(each) for name, each in keys[number].items()}) != counts:
            violations.append(f"order {number} has the idempotency keys {seen}, not {counts}")
    return violations


async def enqueue_orders(fleet: Fleet, numbers: range) -> None:
    for number in numbers:
        await fleet.client.enqueue(
            "place_order", {"number": number}, id=f"order-{number}", service=SERVICE
        )


async def run_episodes(
    fleet: Fleet, service: CountingService, application: Application, numbers: range
) -> None:
    async with await application.connect() as connection:
        for number in numbers:
            await fleet.wait_for(lambda due=number - OUTBOX_LEAD: len(service.numbers) >= due)
            await application.run_episode(connection, number)


async def inject_faults(
    fleet: Fleet, service: CountingService, load: Load, moves: MoveFaults
) -> None:
    random = Random(load.seed)
    are_aimed = [False] * load.kills + [True] * load.aimed
    for due, is_aimed in sorted((random.randrange(1, load.sagas), each) for each in are_aimed):
        is_due = await fleet.wait_for(lambda due=due: len(service.numbers) >= due)
        if not (is_due and await fleet.wait_for_workers(1)):
            return
        if is_aimed:
            await moves.inject_next()
        else:
            fleet.kill(random)


async def end_inboxes(fleet: Fleet, application: Application) -> None:
    """Wait until the table has drained, and then end every inbox in the log."""

    async def has_drained() -> bool:
        return not await application.count_rows()

    await fleet.wait_for(has_drained, interval=0.25)
    for saga in await fleet.list_sagas():
        if is_inbox(saga.id):
            await fleet.client.send(saga.id, "note", "end")


async def read_notes(fleet: Fleet, saga_id: str, state: SagaState) -> list[str] | None:
    return await fleet.client.handle(saga_id).result() if state is SagaState.COMPLETED else None


def is_inbox(saga_id: str) -> bool:
    return saga_id.startswith("inbox-")


async def run(log: str, load: Load) -> list[str]:
    """Run the orders, print a summary and return the violations."""
    with EmbeddedServer() as server:
        application = Application(log, server.create_database("shop"), load.seed)
        await application.create_table()
        return await run_application(log, load, application)


async def run_application(log: str, load: Load, application: Application) -> list[str]:
    service = CountingService(load.latency, load.concurrency + 1 if load.planted else 0)
    async with run_fleet(
        log,
        service,
        concurrency=load.concurrency,
        planted=load.planted,
        database=application.database,
        repeats_events=load.repeats_events,
    ) as fleet:

        async def have_all_ended() -> bool:
            return not await fleet.client.list(include_ended=False, limit=1)

        moves = MoveFaults(fleet, application, load.seed)
        await moves.create_gate()
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            group.create_task(inject_faults(fleet, service, load, moves))
            for first in range(CLIENTS):
                numbers = range(first, load.sagas, CLIENTS)
                if first < OUTBOX_CLIENTS:
                    group.create_task(run_episodes(fleet, service, application, numbers))
                else:
                    group.create_task(enqueue_orders(fleet, numbers))
        await end_inboxes(fleet, application)
        await fleet.wait_for(have_all_ended, interval=0.25)
        seconds = time.monotonic() - began
        states = [(saga.id, saga.state) for saga in await fleet.list_sagas()]
        notes = {id: await read_notes(fleet, id, state) for id, state in states if is_inbox(id)}
    print_summary(load, service, len(states), seconds)
    print_outbox_summary(application, moves)
    orders = [(id, state) for id, state in states if not is_inbox(id)]
    payments = [call for call in service.calls if call.operation != "open"]
    openings = [call for call in service.calls if call.operation == "open"]
    received = Received(notes, openings, await application.count_rows())
    violations = fleet.crashes + check(load, orders, payments, service.peak)
    violations += saga_outbox.check(application.committed, received)
    if moves.hits.total() != load.aimed:
        violations.append(f"{moves.hits.total()} aimed faults hit a worker, not {load.aimed}")
    print_verdict(fleet, violations)
    return violations


def print_outbox_summary(application: Application, moves: MoveFaults) -> None:
    for outcome, sent in (
        ("committed", application.committed),
        ("rolled back", application.rolled_back),
    ):
        print(f"{outcome} in the table: {len(sent.inboxes):,} inboxes, {len(sent.notes):,} events")
    for name, count in moves.hits.items():
        print(f"{name}: {count}")


def print_summary(load: Load, service: CountingService, sagas: int, seconds: float) -> None:
    calls = service.calls
    gap = max((b - a for a, b in pairwise(sorted(call.received_at for call in calls))), default=0)
    print(
        f"{sagas:,} sagas in {seconds:.0f} s, with {len(service.killed)} kills; "
        f"the longest time without a call was {gap:.1f} s\n"
        f"{len(calls):,} successful calls from {len({call.pid for call in calls})} processes; "
        f"{len(calls) - len({call.token for call in calls})} repeated an idempotency key\n"
        f"concurrent calls: {len(calls) * load.latency / seconds:.1f} on average, at most "
        f"{service.peak} (limit {load.concurrency}); {service.peak_with_killed} with those of "
        "killed processes"
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.workers")
    parser.add_argument("--sagas", type=int, default=10_000)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--aimed", type=int, default=30, help="faults while a worker moves rows")
    parser.add_argument("--concurrency", type=int, default=20)
    parser.add_argument("--latency", type=float, default=0.1, help="of the service, in seconds")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--planted", action="store_true", help="make the limit one too high")
    parser.add_argument("--repeats-events", action="store_true", help="plant a bug in the move")
    parser.add_argument("--log", default="postgresql", help="or sqlite, etcd, paxos and so on")
    options = vars(parser.parse_args())
    with start_log(options.pop("log")) as log:
        return int(bool(asyncio.run(run(log, Load(**options)))))


if __name__ == "__main__":
    sys.exit(main())
