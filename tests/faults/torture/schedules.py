"""A schedule of one second, while the workers are killed.

    make torture-schedules MINUTES=10 LOG=postgresql

Three `syncpoint worker` processes declare the schedule. One is killed about every five seconds,
just after an occurrence is due, and every fifth time all are. Each saga draws a random token and
reports it to a service. The exit status is 1 unless every occurrence has one completed saga in the
log and one token at the service, which did not arrive early.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from random import Random

from syncpoint import SagaState
from tests.faults.torture.fleet import (
    PATIENCE,
    WORKERS,
    Call,
    CountingService,
    Fleet,
    print_verdict,
    run_fleet,
    start_log,
)

KILL_WINDOW = 0.03
"""The seconds after a due time in which a worker starts and runs the occurrence."""


def check(
    seconds: range, states: Sequence[tuple[str, SagaState]], calls: Sequence[Call]
) -> list[str]:
    """Return the violations among the occurrences that were due at these Unix times."""
    tokens, sagas = defaultdict(set), defaultdict(list)
    for call in calls:
        tokens[call.number].add(call.token)
    for saga_id, state in states:
        sagas[parse_due_time(saga_id)].append(state)
    violations = [
        f"occurrence {call.number} ran {call.number - call.received_at:.3f} s early"
        for call in calls
        if call.received_at < call.number
    ]
    for second in seconds:
        if len(tokens[second]) != 1:
            violations.append(f"occurrence {second} started {len(tokens[second])} times")
        if sagas[second] != [SagaState.COMPLETED]:
            violations.append(f"occurrence {second} has the sagas {sagas[second]}")
    return violations


def parse_due_time(saga_id: str) -> int:
    return int(datetime.fromisoformat(saga_id.partition("/")[2]).timestamp())


async def kill_workers(fleet: Fleet, seconds: range, kills: int, random: Random) -> None:
    for number, second in enumerate(sorted(random.sample(seconds, kills)), 1):
        await asyncio.sleep(second - 0.5 - time.time())  # timing: a kill may come at any time
        if not await fleet.wait_for_workers(1):
            return
        # timing: a kill that misses the window is only less likely to find a bug
        await asyncio.sleep(-time.time() % 1 + random.uniform(0, KILL_WINDOW))
        fleet.kill(random, 1 if number % 5 else WORKERS)


async def run(log: str, duration: int, kills: int, *, seed: int = 1, planted: bool = False):
    """Run the schedule for `duration` seconds, print a summary and return the violations."""
    service = CountingService(latency=0.01)
    async with run_fleet(log, service, has_schedule=True, planted=planted) as fleet:
        await fleet.wait_for(lambda: service.numbers)
        first = min(service.numbers, default=0)
        seconds = range(first, int(time.time()) + duration if first else 1)

        async def have_all_ended() -> bool:
            if not service.numbers.issuperset(seconds):
                return False
            running = await fleet.client.list(include_ended=False)
            return all(parse_due_time(saga.id) not in seconds for saga in running)

        if first:
            await kill_workers(fleet, seconds[-duration:], kills, Random(seed))
            await fleet.wait_for(lambda: max(service.numbers) >= seconds.stop)
            # Later occurrences count as progress, so the wait for a lost one needs a timeout.
            with suppress(TimeoutError):
                await asyncio.wait_for(fleet.wait_for(have_all_ended, interval=0.25), PATIENCE)
        states = [(saga.id, saga.state) for saga in await fleet.list_sagas()]
    calls = [call for call in service.calls if call.number in seconds]
    delays = {call.number: call.received_at - call.number for call in reversed(calls)}.values()
    if calls:
        print(
            f"{len(seconds)} occurrences, with {len(service.killed)} killed workers; "
            f"{len(calls) - len({call.token for call in calls})} steps were repeated\n"
            f"from the due time to the call: median {statistics.median(delays):.3f} s, "
            f"longest {max(delays):.3f} s"
        )
    violations = fleet.crashes + check(seconds, states, calls)
    print_verdict(fleet, violations)
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.schedules")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--planted", action="store_true", help="declare the schedule twice")
    parser.add_argument("--log", default="postgresql", help="or sqlite, etcd, paxos and so on")
    options = parser.parse_args()
    duration = round(options.minutes * 60)
    with start_log(options.log) as log:
        torture = run(log, duration, duration // 5, seed=options.seed, planted=options.planted)
        return int(bool(asyncio.run(torture)))


if __name__ == "__main__":
    sys.exit(main())
