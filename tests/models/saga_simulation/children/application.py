"""A simulated service: one process of it, with saga functions that interpret the plans."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Any

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, StepFailed, Unknown
from tests.models.saga_simulation.children.plans import Action

if TYPE_CHECKING:
    from tests.models.saga_simulation.children.world import World


class Release(Enum):
    """The version of the service's code."""

    FIRST = "first"
    COMPATIBLE = "compatible"
    """Adds a parameter with a default, and a step behind `sagas.version`."""
    INCOMPATIBLE = "incompatible"
    """Adds an unguarded step, which parks the children that are running."""


class InspectionFailed(Exception):
    """The declared error of a remote saga that takes work back."""


SERVICES = ("shop", "stock")
"""Orders start in the first. The second exists if calls are remote, and each calls the other."""


class Process:
    """A coordinator with one `Sagas` object, or with separate ones for orders and children."""

    def __init__(self, world: World, name: str, service: str, release: Release) -> None:
        class Declined(Exception):
            """The declared error of the step `decline`. Processes share only its name."""

        self.world, self.name, self.release = world, name, release
        self.service = service
        self.refusal = Declined
        settings = Settings(drain_timeout=world.drain_timeout, saga_retention=world.retention)
        self.coordinator = Coordinator(f"memory:{name}", cluster="shop", settings=settings)
        options = dict.fromkeys(
            ("exhausted", "undeclared_errors") * world.compensates, "compensate"
        )
        # A coordinator closes these in order, so either may outlive the other.
        self.sagas = [
            Sagas(self.coordinator, service=service, **options) for _ in range(world.sagas_objects)
        ]
        for_orders, for_children = world.draw.sample(self.sagas * (3 - len(self.sagas)), 2)
        order_steps = Steps(self, for_orders)
        child_steps = order_steps if for_children is for_orders else Steps(self, for_children)

        @for_orders.saga
        async def order(saga: str) -> None:
            await order_steps.run(saga, world.plans.by_saga[saga])

        @for_children.saga
        async def child(saga: str) -> None:
            if release is Release.INCOMPATIBLE and saga in world.older_than_release:
                await child_steps.lookup("unguarded", 0.0, False)
            await child_steps.run(saga, world.plans.by_saga[saga])

        self.order, self.child = order, child
        if world.mode == "remote":
            self._define_called(for_children)
            self._declare_remote(for_children)
        elif world.mode == "calls":

            @for_children.saga
            async def called(name: str) -> None:
                await child.function(name)

            @called.compensation
            async def take_back(_: None, name: str) -> None:
                self.begin_call(f"the compensation of {name}")
                world.checker.take_back(name)

            @for_children.saga
            async def kept(name: str) -> None:
                await child.function(name)

            self.called, self.kept = called, kept

    def _define_called(self, sagas: Sagas) -> None:
        """Define the sagas that the other service calls."""
        world = self.world

        @sagas.saga
        async def called(name: str) -> None:
            await self.child.function(name)

        @sagas.saga
        async def committed(name: str) -> None:
            await self.child.function(name)

        @sagas.saga
        async def kept(name: str) -> None:
            await self.child.function(name)

        @sagas.step(harmless=True, errors=(InspectionFailed,))
        async def inspect() -> None:
            if world.is_active("compensation") and world.draw.random() < 0.5:
                world.count("a remote compensation failed")
                raise InspectionFailed

        @sagas.step(pivot=True)
        async def restock(name: str) -> None:
            self.begin_call(f"restock of {name}")
            world.checker.take_back(name, by=sagas.saga_id())

        @sagas.saga
        async def give_back(name: str) -> None:
            await inspect()
            await restock(name)

    def _declare_remote(self, sagas: Sagas) -> None:
        [other] = {*SERVICES} - {self.service}

        @sagas.remote(other, errors=(self.refusal,))
        async def called(name: str) -> None: ...

        @sagas.remote(other, errors=(self.refusal,), pivot=True)
        async def committed(name: str) -> None: ...

        @sagas.remote(other, errors=(self.refusal,))
        async def kept(name: str) -> None: ...

        @sagas.remote(other)
        async def give_back(name: str) -> None: ...

        @called.compensation
        async def take_back(_: None, name: str) -> None:
            self.begin_call(f"the compensation of {name}")
            await give_back(name)

        self.called = called
        self.committed = committed
        self.kept = kept

    def begin_call(self, text: str, is_late: bool = False) -> None:
        """Note the start of a step or a compensation. A killed process has no further effects."""
        if self.name in self.world.killed:
            raise ConnectionError(f"{self.name} was killed")
        self.world.note(f"{self.name} calls {text}")
        if is_late:
            self.world.checker.report("cancellation", f"{text} started after its timeout")


class Steps:
    """The steps of one `Sagas` object. `is_late` means that the caller's timeout had expired."""

    def __init__(self, process: Process, sagas: Sagas) -> None:
        self._process, self._sagas = process, sagas
        self._define_work()
        self._define_others()
        self._define_children()

    def _define_work(self) -> None:
        process, world = self._process, self._process.world

        async def work(saga: str, name: str, seconds: float, is_late: bool) -> None:
            process.begin_call(name, is_late)
            world.checker.apply_effect(saga, name)
            await asyncio.sleep(seconds)
            world.raise_network_error(name)
            world.raise_bug(saga, f"in {name}")

        async def undo(
            _: Unknown | None, saga: str, name: str, seconds: float, is_late: bool
        ) -> None:
            process.begin_call(f"the compensation of {name}")
            world.checker.check_compensation_order(saga, name)
            await asyncio.sleep(0.1)
            if world.is_broken(name):
                raise RuntimeError(f"{name} cannot be undone")
            world.checker.undo_effect(saga, name)

        async def new_work(
            saga: str, name: str, seconds: float, is_late: bool, note: str = ""
        ) -> None:
            await work(saga, name, seconds, is_late)

        async def new_undo(
            _: Unknown | None, saga: str, name: str, seconds: float, is_late: bool, note: str = ""
        ) -> None:
            await undo(None, saga, name, seconds, is_late)

        is_new = process.release is Release.COMPATIBLE
        define = self._sagas.step(name="work", compensation_attempts=1)
        self.work: Any = define(new_work if is_new else work)
        self.work.compensation(new_undo if is_new else undo)

    def _define_others(self) -> None:
        process, sagas = self._process, self._sagas

        @sagas.step(retriable=True, harmless=True)
        async def lookup(name: str, seconds: float, is_late: bool) -> None:
            process.begin_call(name, is_late)
            await asyncio.sleep(seconds)

        @sagas.step(harmless=True, errors=(process.refusal,))
        async def decline(saga: str) -> None:
            process.begin_call(f"decline of {saga}")
            process.world.checker.declined.add(saga)
            raise process.refusal

        @sagas.step(pivot=True)
        async def pivot(saga: str, name: str, seconds: float) -> None:
            process.begin_call(name)
            process.world.checker.apply_effect(saga, name)
            await asyncio.sleep(seconds)

        @sagas.step(harmless=True)
        async def lease(saga: str) -> None:
            process.begin_call(f"lease of {saga}")
            process.world.checker.leased.add(saga)

        @sagas.step(harmless=True)
        async def clean_up(saga: str) -> None:
            process.begin_call(f"cleanup of {saga}")
            process.world.checker.cleaned.add(saga)

        self.lookup, self.decline, self.pivot = lookup, decline, pivot
        self.lease, self.clean_up = lease, clean_up

    def _define_children(self) -> None:
        process = self._process

        # The saga function catches `StepFailed`, for a child that has failed to compensate.
        @self._sagas.step(errors=(SagaCompensated,), exhausted="compensate")
        async def delegate(saga: str, name: str, kind: str, is_late: bool) -> None:
            process.begin_call(f"{kind} {name}", is_late)
            child = process.child.detached() if kind == "detach" else process.child
            handle = await child.with_id(name).start(name)
            if kind == "await":
                await handle.result()

        @delegate.compensation
        async def recall(_: Unknown | None, saga: str, name: str, kind: str, is_late: bool) -> None:
            process.begin_call(f"the compensation of the step for {name}")
            process.world.checker.check_compensation_order(saga, name)

        self.delegate = delegate

    async def run(
        self, saga: str, actions: tuple[Action, ...], timeout: asyncio.Timeout | None = None
    ) -> None:
        """Execute statements, within a saga function."""
        world, checker = self._process.world, self._process.world.checker
        for action in actions:
            world.raise_bug(saga, f"before {action.name}")
            checker.timeouts[action.name] += [timeout] if timeout else []
            is_late = timeout is not None and timeout.expired()
            match action.kind:
                case "work":
                    await self._run_work(saga, action, is_late)
                case "lookup":
                    await self.lookup(action.name, action.seconds, is_late)
                    if timeout is not None and timeout.expired():
                        checker.seen["a retriable step outlasted its timeout"] += 1
                case "sleep" if self._has_cleanup(saga, action):
                    await self._sleep_with_lease(saga, action.seconds)
                case "sleep":
                    await asyncio.sleep(action.seconds)
                case "decline":
                    await self.decline(saga)
                case "pivot":
                    await self.pivot(saga, action.name, action.seconds)
                case "timeout":
                    with suppress(TimeoutError):
                        async with asyncio.timeout(action.seconds) as inner:
                            await self.run(saga, action.body, inner)
                case "gather":
                    await self._gather(saga, action.body)
                case "await" | "commit" if self._process.world.mode != "steps":
                    errors = [SagaCompensated, StepFailed, self._process.refusal]
                    with suppress(*errors * action.is_optional):
                        await self._call_child(action)
                case _:
                    with suppress(*[SagaCompensated, StepFailed] * action.is_optional):
                        await self.delegate(saga, action.name, action.kind, is_late)

    async def _gather(self, saga: str, actions: tuple[Action, ...]) -> None:
        try:
            await asyncio.gather(*(self.run(saga, (each,)) for each in actions))
        except KeyError:
            self._process.world.with_bug_in_task.add(saga)
            raise

    def _has_cleanup(self, saga: str, action: Action) -> bool:
        """Choose the last top-level sleep of some sagas."""
        world = self._process.world
        sleeps = [each for each in world.plans.by_saga[saga] if each.kind == "sleep"]
        return action is sleeps[-1] and world.has_trait(f"cleanup of {saga}", 0.4)

    async def _sleep_with_lease(self, saga: str, seconds: float) -> None:
        self._process.world.checker.with_cleanup.add(saga)
        try:
            await self.lease(saga)
            await asyncio.sleep(seconds)
        finally:
            await self.clean_up(saga)

    async def _call_child(self, action: Action) -> None:
        process = self._process
        function = process.committed if action.kind == "commit" else process.called
        if action.kind == "await" and process.world.has_trait(f"kept {action.name}", 0.4):
            function = process.kept  # it has no compensation
        try:
            await function(action.name)
        except (SagaCompensated, process.refusal) as error:
            if process.world.mode == "remote":
                process.world.checker.check_refusal(action.name, isinstance(error, process.refusal))
            raise

    async def _run_work(self, saga: str, action: Action, is_late: bool) -> None:
        arguments = saga, action.name, action.seconds, is_late
        is_new = self._process.release is Release.COMPATIBLE
        is_first = action is self._process.world.plans.by_saga[saga][0]
        if is_new and is_first and await self._sagas.version("notes") >= 1:
            await self.work(*arguments, note="gift")
            await self.lookup("guarded", 0.1, False)
        else:
            await self.work(*arguments)
