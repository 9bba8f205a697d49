"""Simulated webhooks write a row and send two events, while their processes are killed."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from syncpoint import LogUnavailable, TransactionError
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.core import interventions
from syncpoint.saga.worker import event_sending
from syncpoint.testing import Memory, crash_at
from tests.models.saga_simulation.planting import Bug, planted
from tests.support.marks import long
from tests.support.saga.tally import Tally
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

WEBHOOKS = 6
SAGAS = ("a", "b")
POINTS = ("prepare:after", "decide:before", "decide:after", "commit:after")
FAULTS = (None, "abort", "delivery", "delivery", *POINTS)


class DyingLog(MemoryLog):
    """One process's view of the log. It loses responses, and all of them once it is killed."""

    def __init__(self, state: Any, draw: Random) -> None:
        super().__init__(state)
        self.draw, self.appends_left = draw, float("inf")

    async def append(self, *args: Any, **options: Any) -> Any:
        await asyncio.sleep(self.draw.random() ** 4)
        self.appends_left -= 1
        if self.appends_left < 0:
            raise LogUnavailable("the process was killed")
        response = await super().append(*args, **options)
        if self.draw.random() < 0.1:
            raise LogUnavailable("the response was lost")
        return response


class World:
    """A worker that stays up, and one process per webhook."""

    def __init__(self, seed: int) -> None:
        self.draw, self.state, self.members = Random(seed), new_log_state(), {}
        self.store = Memory("rows").store

    def open_log(self, url: str) -> tuple[DyingLog, MemoryMembership]:
        return DyingLog(self.state, self.draw), MemoryMembership(self.members)

    async def run(self) -> bool:
        """Return whether each saga got the events of exactly the committed rows, in order."""
        with patch("syncpoint.coordinator.coordinator.open_log", self.open_log):
            worker = Tally("memory:worker", Memory("rows", self.store))
            async with worker.coordinator:
                for saga in SAGAS:
                    await worker.collect.with_id(saga).start()
                for number in range(1, WEBHOOKS + 1):
                    await self.serve(number, self.draw.choice(FAULTS))
                await asyncio.sleep(30)
                received = [await worker.finish(saga) for saga in SAGAS]
        rows = sorted(self.store.committed.values())
        return all(
            sorted(numbers[::2]) == rows and numbers[1::2] == [-n for n in numbers[::2]]
            for numbers in received
        )

    async def serve(self, number: int, fault: str | None) -> None:
        rows = Memory("rows", self.store)
        web = Tally("memory:web", rows)
        crash = crash_at(web.coordinator, fault) if fault in POINTS else nullcontext()
        async with web.coordinator, crash:
            with suppress(LookupError):
                async with web.coordinator.transaction() as transaction:
                    assert transaction.id  # two phases, so that every crash point is reached
                    await rows.put(str(number), number)
                    for value in (number, -number):
                        for saga in SAGAS:
                            await web.sagas.send(saga, "number", value)
                    if fault == "abort":
                        raise LookupError
                    if fault == "delivery":
                        log = web.coordinator._require_engine().log
                        log.appends_left = self.draw.randrange(len(SAGAS) + 1)
            if fault == "delivery":
                web.sagas._runtime.abort(TransactionError("the process was killed"))


_deliver = interventions.deliver


def _deliver_with_new_keys(state: Any, events: Any) -> Any:
    keys = (f"{len(state.sent)} {event.key}" for event in events)
    return _deliver(
        state, tuple(msgspec.structs.replace(e, key=k) for e, k in zip(events, keys, strict=True))
    )


BUGS = [
    Bug(
        "repeated-delivery",
        "a repeated delivery has the same keys",
        ((interventions, "deliver", _deliver_with_new_keys),),
    ),
    Bug(
        "sent-at-once",
        "an event waits for the commit",
        ((event_sending, "active_transaction", lambda: None),),
    ),
]


@pytest.mark.parametrize("seeds", [3, long(60)])
async def test_events_match_commits_under_kills(seeds: int) -> None:
    for seed in range(seeds):
        assert await World(seed).run(), f"seed {seed}"


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
async def test_planted_delivery_bug_is_detected(bug: Bug) -> None:
    with planted(bug):
        for seed in range(100):
            if not await World(seed).run():
                return
    pytest.fail(f"no seed shows that {bug.rule}")
