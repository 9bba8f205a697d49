"""An order service with sagas on an in-memory coordinator, which records its step calls."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from syncpoint import Coordinator, Sagas, Unknown
from syncpoint.testing import FAST_SETTINGS, Memory


class SoldOut(Exception):
    """A declared error: the step certainly had no effect."""


@dataclass
class Order:
    name: str
    seats: int = 1


class Shop:
    """A service whose steps record their calls in `did`, block on `held` and raise `failing`."""

    def __init__(
        self, log: str = "memory:", service: str | None = None, formerly: Sequence[str] = ()
    ) -> None:
        self.stock = Memory("stock")
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[self.stock], settings=FAST_SETTINGS
        )
        self.sagas = Sagas(self.coordinator, service=service, formerly=formerly, attempts=1)
        self.did: list[str] = []
        self.failing: dict[str, Exception] = {}
        self.held: dict[str, asyncio.Event] = {}
        self.keys: dict[str, set[str]] = {}
        self._define()

    async def do(self, name: str) -> None:
        self.did.append(name)
        self.keys.setdefault(name, set()).add(self.sagas.idempotency_key())
        if name in self.held:
            await self.held[name].wait()
        if name in self.failing:
            raise self.failing[name]

    def _define(self) -> None:
        sagas = self.sagas

        @sagas.step(errors=(SoldOut,), exhausted="compensate")
        async def reserve(order: Order) -> int:
            await self.do("reserve")
            return order.seats

        @reserve.compensation
        async def release(seats: int | Unknown, order: Order) -> None:
            assert sagas.step_key() in self.keys["reserve"]
            await self.do("release" if isinstance(seats, int) else "release perhaps")

        @sagas.step(transactional=True, pivot=True, exhausted="compensate")
        async def charge(order: Order) -> str:
            await self.stock.put(order.name, order.seats)
            await self.do("charge")
            return "receipt"

        @sagas.step(retriable=True, backoff=0.01)
        async def ship(order: Order) -> None:
            await self.do("ship")

        @sagas.step(harmless=True)
        def weigh(order: Order) -> float:
            return order.seats * 1.5

        @sagas.saga
        async def place_order(order: Order) -> str:
            await reserve(order)
            receipt = await charge(order)
            _, weight = await asyncio.gather(ship(order), weigh(order))
            return f"{receipt} for {weight} kg"

        self.place_order = place_order
