"""Enqueued sagas and a concurrency limit, while the workers are killed.

    make torture-workers SAGAS=10000 KILLS=30 LOG=postgresql

A client without the sagas' code enqueues orders for three `syncpoint worker` processes. Each order
calls a service through a limit of 20. Some calls are retried, and every tenth order is compensated.
The exit status is 1 unless every order ends correctly and the service counts at most 20 concurrent
calls from living processes. Calls that it still works on for a killed process are shown separately.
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

CLIENTS = 16


class Load(msgspec.Struct, frozen=True):
    """The size of a run."""

    sagas: int
    kills: int
    concurrency: int = 20
    latency: float = 0.1
    """Seconds for a call. It must be long enough for the limit to be the bottleneck."""
    seed: int = 1
    planted: bool = False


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


async def kill_workers(fleet: Fleet, service: CountingService, load: Load) -> None:
    random = Random(load.seed)
    for due in sorted(random.randrange(1, load.sagas) for _ in range(load.kills)):
        is_due = await fleet.wait_for(lambda due=due: len(service.numbers) >= due)
        if not (is_due and await fleet.wait_for_workers(1)):
            return
        fleet.kill(random)


async def run(log: str, load: Load) -> list[str]:
    """Run the orders, print a summary and return the violations."""
    service = CountingService(load.latency, load.concurrency + 1 if load.planted else 0)
    async with run_fleet(log, service, concurrency=load.concurrency, planted=load.planted) as fleet:

        async def have_all_ended() -> bool:
            if len(service.numbers) < load.sagas:
                return False
            return not await fleet.client.list(include_ended=False, limit=1)

        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            group.create_task(kill_workers(fleet, service, load))
            for first in range(CLIENTS):
                group.create_task(enqueue_orders(fleet, range(first, load.sagas, CLIENTS)))
        await fleet.wait_for(have_all_ended, interval=0.25)
        seconds = time.monotonic() - began
        states = [(saga.id, saga.state) for saga in await fleet.list_sagas()]
    calls = service.calls
    gap = max((b - a for a, b in pairwise(sorted(call.received_at for call in calls))), default=0)
    print(
        f"{len(states):,} sagas in {seconds:.0f} s, with {len(service.killed)} kills; "
        f"the longest time without a call was {gap:.1f} s\n"
        f"{len(calls):,} successful calls from {len({call.pid for call in calls})} processes; "
        f"{len(calls) - len({call.token for call in calls})} repeated an idempotency key\n"
        f"concurrent calls: {len(calls) * load.latency / seconds:.1f} on average, at most "
        f"{service.peak} (limit {load.concurrency}); {service.peak_with_killed} with those of "
        "killed processes"
    )
    violations = fleet.crashes + check(load, states, calls, service.peak)
    print_verdict(fleet, violations)
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.workers")
    parser.add_argument("--sagas", type=int, default=10_000)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--concurrency", type=int, default=20)
    parser.add_argument("--latency", type=float, default=0.1, help="of the service, in seconds")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--planted", action="store_true", help="make the limit one too high")
    parser.add_argument("--log", default="postgresql", help="or sqlite, etcd, paxos and so on")
    options = vars(parser.parse_args())
    with start_log(options.pop("log")) as log:
        return int(bool(asyncio.run(run(log, Load(**options)))))


if __name__ == "__main__":
    sys.exit(main())
