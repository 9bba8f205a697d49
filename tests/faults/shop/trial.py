"""Customers place orders continuously while the services are killed at every failpoint."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from itertools import cycle
from pathlib import Path

import httpx
import msgspec

from tests.faults.shop.environment import (
    MANY,
    SERVICES,
    WAIT_TIMEOUT,
    ShopEnvironment,
    ShopSnapshot,
)
from tests.faults.shop.serve import ANYWHERE
from tests.faults.timing import holds_within, pace
from tests.support.waiting import until

BEGINNING = ("prepare:before", "prepare:after", "decide:before", "decide:after")
CALLED = ("prepare:before", "prepare:after", "answer:before", "second-phase:before",
          "second-phase:after")  # fmt: skip
KILL_POINTS = ((*BEGINNING, "commit:before", "commit:after"), CALLED, CALLED)
"""The failpoints at which each service is killed, in the order of `SERVICES`."""
REACH_TIMEOUT = 10.0
MAX_OCCURRENCE = 15
DATABASE_EVERY = 8
"""After one in this many kills, a database is also killed or its connections are cut."""


class OrderOutcomes(msgspec.Struct):
    """The order ids by the outcome that the customer saw."""

    committed: set[str] = msgspec.field(default_factory=set)
    aborted: set[str] = msgspec.field(default_factory=set)
    unknown: set[str] = msgspec.field(default_factory=set)


class Result(msgspec.Struct):
    """The result of a trial. Times are in seconds."""

    outcomes: OrderOutcomes
    deaths: Counter[str]
    seconds: float
    settled: float
    orders: int
    wrong: list[str]


class Trial:
    """One run; `kills` is how many processes and connections are to be killed in all."""

    def __init__(self, town: ShopEnvironment, kills: int, seed: int, clients: int) -> None:
        self._town = town
        self._kills = kills
        self._random = random.Random(seed)
        self._clients = clients
        self._outcomes = OrderOutcomes()
        self._deaths: Counter[str] = Counter()
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Place orders until enough kills have happened, and then until one more order commits."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._clients):
                tasks.create_task(self._order(number))
            await self._kill_all_in_turn()
            await self._until_orders_are_placed()
            self._stop.set()

    async def _until_orders_are_placed(self) -> None:
        """Wait for a commit, which shows that the shop recovered without intervention."""
        before = len(self._outcomes.committed)
        await until(lambda: len(self._outcomes.committed) > before, timeout=WAIT_TIMEOUT)

    def judge(self, seconds: float) -> Result:
        """Wait until nothing is in doubt, and check the result."""
        settled = self._town.settle()
        snapshot = ShopSnapshot(self._town)
        wrong = snapshot.wrong(self._outcomes.committed, self._outcomes.aborted)
        return Result(
            self._outcomes, self._deaths, seconds, settled, snapshot.orders.total(), wrong
        )

    # Customers.

    async def _order(self, client: int) -> None:
        rng = random.Random(client)
        async with httpx.AsyncClient(timeout=30, trust_env=False) as http:
            number = 0
            while not self._stop.is_set():
                number += 1
                order = {
                    "id": f"{client}-{number}",
                    "customer": f"c{rng.randrange(MANY) + 1}",
                    "item": f"i{rng.randrange(MANY) + 1}",
                    "price": rng.randrange(1, 100),
                }
                outcome_set = await self._place(http, order)
                outcome_set.add(str(order["id"]))
                if outcome_set is not self._outcomes.committed:
                    await pace(0.2)

    async def _place(self, http: httpx.AsyncClient, order: dict[str, object]) -> set[str]:
        try:
            response = await http.post(self._town.programs.orders, json=order)
        except httpx.ConnectError:
            return self._outcomes.aborted  # the request was never sent
        except httpx.HTTPError:
            return self._outcomes.unknown
        if response.status_code == 200:
            return self._outcomes.committed
        is_definite = response.status_code in (409, 503)
        return self._outcomes.aborted if is_definite else self._outcomes.unknown

    # Kills.

    async def _kill_all_in_turn(self) -> None:
        """Kill one service at a time, so that the others keep working."""
        points = [
            (number, point)
            for number, service_points in enumerate(KILL_POINTS)
            for point in service_points
        ]
        self._random.shuffle(points)
        for number, point in cycle(points):
            if self._deaths.total() >= self._kills:
                return
            point = await self._kill(number, point)
            self._deaths[f"{SERVICES[number]} at {point}"] += 1
            if self._random.randrange(DATABASE_EVERY) == 0:
                await asyncio.to_thread(self._disturb_a_database)

    async def _kill(self, number: int, point: str) -> str:
        """Kill a service, and return the failpoint at which it died."""
        kill_file = self._town.programs.kill_file(number)
        _write(kill_file, point, self._random.randint(1, MAX_OCCURRENCE))
        if await holds_within(lambda: not kill_file.exists(), REACH_TIMEOUT):
            return point
        _write(kill_file, ANYWHERE, 1)  # this failpoint is not being reached
        await until(lambda: not kill_file.exists(), timeout=WAIT_TIMEOUT)
        return ANYWHERE

    def _disturb_a_database(self) -> None:
        if self._random.random() < 0.5:
            name = self._random.choice(SERVICES)
            self._deaths[f"the connections of {name}"] += 1
            self._town.cut_connections(name)
        else:
            number = self._random.randrange(2)
            self._deaths[f"PostgreSQL {number + 1}"] += 1
            self._town.servers[number].kill()
            self._town.servers[number].start()


def _write(kill_file: Path, point: str, count: int) -> None:
    """Replace the kill file atomically, because the service reads it continuously."""
    draft = kill_file.with_suffix(".draft")
    draft.write_text(f"{point} {count}")
    draft.replace(kill_file)
