"""An order saga that starts a shipping saga in each of the possible ways."""

from __future__ import annotations

import asyncio

from syncpoint import Coordinator, SagaCompensated, Sagas, Unknown
from syncpoint.testing import FAST_SETTINGS
from tests.support.waiting import until


class ParentChildSagas:
    """`calls` lists the steps and compensations that ran. The child waits for the event `go`."""

    def __init__(self, log="memory:", *, saga_timeout=None, block_timeout=None, step_timeout=None):
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.calls = []
        self.child_id = ""
        self.unpack_fails = False
        self._define_children()
        steps = self._define_starting_steps(step_timeout)

        @sagas.step
        async def reserve() -> None:
            self.calls.append("reserve")

        @reserve.compensation
        async def release(_: Unknown | None) -> None:
            self.calls.append("release")

        @sagas.saga(timeout=saga_timeout, errors=(ValueError,))
        async def order(how: str, kind: str) -> None:
            await reserve()
            async with asyncio.timeout(block_timeout):
                await steps[how.startswith("sync"), "transactional" in how](how, kind)
            if await sagas.event("finish") == "raise":
                raise ValueError("no payment")

        self.order = order

    def _define_children(self):
        sagas = self.sagas

        @sagas.step(compensation_attempts=1)
        async def pack() -> None:
            self.calls.append("pack")

        @pack.compensation
        async def unpack(_: Unknown | None) -> None:
            if self.unpack_fails:
                raise OSError("the warehouse is closed")
            # timing: only a parent that does not wait could compensate first
            await asyncio.sleep(0.01)
            self.calls.append("unpack")

        @sagas.step(pivot=True)
        async def charge() -> None:
            self.calls.append("charge")

        @sagas.step(harmless=True)
        async def dispatch() -> None:
            self.calls.append("dispatch")

        @sagas.step(harmless=True)
        async def delegate(wait: bool) -> None:
            grandchild = await shipping.with_id(sagas.idempotency_key()).start("plain")
            if wait:
                await grandchild.result()

        @sagas.saga
        async def shipping(kind: str) -> None:
            if kind in ("nested", "forwarding"):
                return await delegate(kind == "nested")
            await pack()
            if kind == "pivot":
                await charge()
            await sagas.event("go")
            return await dispatch()

        @sagas.saga
        def shipping_sync(kind: str) -> None:
            pack()
            sagas.blocking.event("go")
            dispatch()

        self.shipping, self.shipping_sync = shipping, shipping_sync

    def _define_starting_steps(self, timeout):
        async def ship(how: str, kind: str) -> None:
            child = self.shipping.detached() if "detached" in how else self.shipping
            if how == "transaction":
                async with self.coordinator.transaction():
                    handle = await child.start(kind)
            elif "transactional" in how:
                handle = await child.start(kind)
            else:
                handle = await child.with_id("child").start(kind)
            self.child_id = handle.id
            if how == "await":
                await handle.result()

        def ship_sync(how: str, kind: str) -> None:
            if how == "sync await":
                self.child_id = self.sagas.idempotency_key()
                self.shipping_sync.with_id(self.child_id)(kind)
            elif how == "sync start":
                self.child_id = self.shipping_sync.with_id("child").start(kind).id
            else:
                self.child_id = self.shipping_sync.start(kind).id

        async def unship(_: Unknown | None, how: str, kind: str) -> None:
            self.calls.append("unship")

        steps = {}
        for is_sync, function in enumerate((ship, ship_sync)):
            for transactional in (False, True):
                step = steps[is_sync, transactional] = self.sagas.step(
                    name=function.__name__ + "_transactional" * transactional,
                    transactional=transactional,
                    errors=(SagaCompensated,),
                    timeout=timeout,
                    attempts=1,
                    exhausted="compensate",
                )(function)
                step.compensation(unship)
        return steps

    async def place(self, how, kind="plain"):
        """Start the parent with the id `order`, and return its handle once the child has packed."""
        parent = await self.order.with_id("order").start(how, kind)
        await until(lambda: "pack" in self.calls and self.child_id)
        if "await" not in how:
            await self.until_doing("order", "waits for event finish")
        return parent

    async def child_state(self):
        return await self.sagas.handle(self.child_id or "child").status()

    async def until_state(self, saga, state):
        async def is_reached():
            return await self.sagas.handle(saga).status() is state

        await until(is_reached)

    async def until_doing(self, saga, text):
        async def is_doing():
            return text in await self.sagas.handle(saga).doing()

        await until(is_doing)
