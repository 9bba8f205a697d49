"""One simulated history: processes, their log, an operator, and the faults that a seed chooses."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from syncpoint import LogUnavailable, TransactionError
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.saga.core.model import ChildRecord, OperationKind, SagaState
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import is_called_child
from tests.models.saga_simulation.children.application import SERVICES, Process, Release
from tests.models.saga_simulation.children.checker import Checker, get_action_name
from tests.models.saga_simulation.children.on_call import OnCall
from tests.models.saga_simulation.children.plans import Plans
from tests.support.virtual_time import VirtualClockLoop

MODES = ("steps", "calls", "remote")
FAULTS = ("restart", "kill", "deploy", "bad deploy", "operator", "compensation", "log", "purge")
FAULT_SECONDS = 12.0
RECOVERY_SECONDS = 300.0
"""Less than the time after which a live owner loses a saga, so that a stalled saga is reported."""

EPOCH = 1_800_000_000.0


class SlowLog(MemoryLog):
    """One process's view of the shared log. It delays requests, and loses some responses."""

    def __init__(self, world: World, process: str) -> None:
        super().__init__(world.log_state)
        self._world, self._process = world, process

    async def _request(self, request: Callable[[], Awaitable[Any]]) -> Any:
        world = self._world
        await asyncio.sleep(0.05 * world.draw.random() ** 4)
        if self._process in world.killed:
            raise LogUnavailable(f"{self._process} was killed")
        response = await request()
        world.observe_log()
        if world.is_active("log") and world.draw.random() < 0.05:
            world.count("the log lost a response")
            raise LogUnavailable("the response was lost")
        await asyncio.sleep(0.05 * world.draw.random() ** 4)
        return response

    async def start_saga(self, *args: Any, **options: Any) -> Any:
        return await self._request(lambda: MemoryLog.start_saga(self, *args, **options))

    async def append(self, *args: Any, **options: Any) -> Any:
        return await self._request(lambda: MemoryLog.append(self, *args, **options))

    async def find_saga(self, saga: str) -> Any:
        return await self._request(lambda: MemoryLog.find_saga(self, saga))

    async def set_due_time(self, *args: Any) -> Any:
        if self._world.mode == "steps":  # no child wakes its parent
            return await super().set_due_time(*args)
        return await self._request(lambda: MemoryLog.set_due_time(self, *args))


class World:
    """Runs random sagas under a random subset of `FAULTS`, and then lets them finish.

    In the mode "steps", a step starts each child. In "calls", saga functions call the children that
    they await, and are soon unloaded. In "remote", those children belong to another service.
    """

    def __init__(self, seed: int, trace: list[str] | None = None, *, mode: str = "steps") -> None:
        self.mode = mode
        self._services = SERVICES if mode == "remote" else SERVICES[:1]
        self.ids: dict[str, str] = {}
        """The derived id of each called child, by its name in the plans."""
        self.seed, self._trace = seed, trace
        self.draw = draw = Random(seed)
        self.plans = Plans(draw, has_remote_pivots=mode == "remote")
        self.checker = Checker(self.plans.detached)
        self.faults = [fault for fault in FAULTS if draw.random() < 0.45]
        if self.has_trait("bug", 0.45):
            self.faults.append("bug")
        self.compensates = self.has_trait("compensate", 0.2)
        """True if `exhausted` and `undeclared_errors` are "compensate" instead of the default."""
        self.repaired: set[str] = set()
        """The sagas whose bugs an operator has repaired."""
        self.with_bug_in_task: set[str] = set()
        """The sagas whose other tasks went on after a bug, so that its repair may not replay."""
        self.sagas_objects = draw.randint(1, 2) if mode == "steps" else 1
        self.drain_timeout = draw.choice([0.05, 1.0])
        self.retention = 0.5 if "purge" in self.faults else 86_400.0
        self.is_healed = False
        self.killed: set[str] = set()
        self.older_than_release: set[str] = set()
        """The sagas that the incompatible release cannot replay."""
        self._processes: list[Process] = []
        self._failed: set[str] = set()
        self._started = 0
        self._release = Release.FIRST
        self._members: dict[Any, Any] = {}

    def run(self) -> Checker:
        """Run the history to its end or to its first violation."""
        self.note(f"faults: {', '.join(self.faults)}; Sagas objects: {self.sagas_objects}", at=0)
        for saga, actions in self.plans.by_saga.items():
            self.note(f"{saga}: {', '.join(map(str, actions))}", at=0)
        with self._isolate(), asyncio.Runner(loop_factory=_create_loop) as runner:
            runner.run(self._main())
        return self.checker

    def note(self, text: str, at: float | None = None) -> None:
        if self._trace is not None and self.checker.violation is None:
            at = asyncio.get_running_loop().time() - self._start if at is None else at
            self._trace.append(f"{at:8.3f}  {text}")

    def count(self, scenario: str) -> None:
        self.note(scenario)
        self.checker.seen[scenario] += 1

    def is_active(self, fault: str) -> bool:
        return fault in self.faults and not self.is_healed

    def has_trait(self, trait: str, share: float) -> bool:
        """Make a choice that is the same at every call, and leaves all other choices unchanged."""
        return Random(f"{self.seed} {trait}").random() < share

    def raise_bug(self, saga: str, place: str) -> None:
        """Raise an undeclared exception if this place has a bug that is not repaired yet."""
        if self.is_active("bug") and saga not in self.repaired and self.has_trait(place, 0.08):
            (self.checker.excused if self.compensates else self.checker.buggy).add(saga)
            raise KeyError(place)

    def raise_network_error(self, action: str) -> None:
        """Fail the first attempt of some steps, as an outage does."""
        if self.is_active("bug") and action not in self._failed and self.has_trait(action, 0.1):
            self._failed.add(action)
            raise ConnectionError(action)

    def is_broken(self, action: str) -> bool:
        """Return whether the compensation of an action fails. Half of those never recover."""
        roll = Random(f"{self.seed} {action}").random()
        return "compensation" in self.faults and roll < (0.2 if self.is_healed else 0.4)

    def observe_log(self) -> None:
        """Pass new journal entries and purges to the checker."""
        journals, checker = self.log_state.sagas, self.checker
        for saga in self.plans.by_saga:
            state, found = checker.states.get(saga), journals.find(self.ids.get(saga, saga))
            if found is None or found.is_forgotten:
                if state is not None:
                    checker.purged.add(saga)
                continue
            checker.states.setdefault(saga, SagaJournalState())  # a queued saga has no entry
            run, first = found.start.run, state.entries if state else 0
            for number in range(first, found.entries):
                [data] = journals.entries(run, number, 1)
                entry = codec.decode_entry(data, run=run, number=number)
                if self._trace is not None:
                    self.note(f"{saga} #{number}: {', '.join(map(_describe, entry.events))}")
                events = tuple(self._name_child(saga, event) for event in entry.events)
                checker.observe(saga, replace(entry, events=events))

    def _name_child(self, parent: str, event: Any) -> Any:
        """Replace the derived id in a record about a called child with its name in the plans."""
        if not (isinstance(event, ChildRecord) and is_called_child(event.saga)):
            return event
        if not event.saga.endswith(OperationKind.STEP):  # the call's compensation has started it
            return event
        name = get_action_name(self.checker.states[parent].steps[event.step])
        self.ids[name] = event.saga
        return replace(event, saga=name)

    @contextmanager
    def _isolate(self) -> Iterator[None]:
        """Derive all randomness from the seed, and connect coordinators to this world's log."""
        draw, logger = Random(f"secrets {self.seed}"), logging.getLogger("syncpoint")
        handler = logging.Handler()
        handler.emit = lambda record: self.checker.report("error", record.getMessage())
        replacements = {
            "secrets.token_hex": lambda size: draw.randbytes(size).hex(),
            "secrets.randbits": draw.getrandbits,
            "random.uniform": draw.uniform,
            "random.random": Random(f"phases {self.seed}").random,
            "random.choice": Random(f"choices {self.seed}").choice,
            "syncpoint.coordinator.coordinator.open_log": self._open_log,
            # As under pytest: any other timer can change the order of simultaneous ones.
            "syncpoint.coordinator.engine.recovery.sweeps.MARKER_CHECK_SECONDS": 86_400.0,
            "syncpoint.saga.worker.purging.PURGE_INTERVAL": 1.0 if "purge" in self.faults else 60.0,
            "syncpoint.saga.worker.discovery.scanner.SagaScanner._scan_order": _compute_scan_order,
        }
        if self.mode != "steps":
            replacements["syncpoint.saga.worker.unloading.UNLOAD_AFTER"] = 0.5
            replacements["syncpoint.saga.worker.unloading.UNLOAD_AFTER_PER_ENTRY"] = 0.0
        with ExitStack() as stack:
            for target, replacement in replacements.items():
                stack.enter_context(patch(target, replacement))
            stack.enter_context(patch.multiple(logger, handlers=[handler], propagate=False))
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable(logging.ERROR)  # only a bug in Syncpoint is logged as CRITICAL
            yield

    def _open_log(self, url: str) -> tuple[SlowLog, MemoryMembership]:
        return SlowLog(self, url.removeprefix("memory:")), MemoryMembership(self._members)

    async def _main(self) -> None:
        self._start = asyncio.get_running_loop().time()
        self.log_state = new_log_state()
        operator = OnCall(self, SlowLog(self, "operator"))
        await operator.log.open()
        for service in self._services:
            for _ in range(self.draw.randint(1, 2)):
                await self._add_process(service)
        async with asyncio.TaskGroup() as self._tasks:
            acting = self._tasks.create_task(operator.run())
            for saga in self.plans.roots:
                await self._place(saga)
            faults = self._tasks.create_task(self._inject_faults())
            await self._wait_for_sagas(FAULT_SECONDS)
            self.is_healed = True
            await faults
            await self._wait_for_sagas(RECOVERY_SECONDS)
            for saga in self.checker.list_unfinished():
                self.checker.report("termination", f"{saga} is {self.checker.states[saga].state}")
            acting.cancel()
            for process in self._processes:
                await process.coordinator.close()

    async def _wait_for_sagas(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.checker.list_unfinished() and self.checker.violation is None:
                    await asyncio.sleep(0.5)

    async def _place(self, saga: str) -> None:
        while True:
            with suppress(LogUnavailable):
                shop = [process for process in self._processes if process.service == SERVICES[0]]
                await self.draw.choice(shop).order.with_id(saga).start(saga)
                return

    async def _inject_faults(self) -> None:
        actions: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {
            "restart": self._restart,
            "kill": self._kill,
            "deploy": self._deploy,
            "bad deploy": self._deploy_and_revert,
        }
        while kinds := [fault for fault in actions if self.is_active(fault)]:
            await asyncio.sleep(self.draw.uniform(0.1, 3.0))
            if not self.is_healed:
                await actions[self.draw.choice(kinds)]()

    async def _add_process(self, service: str) -> None:
        self._started += 1
        process = Process(self, f"{service}-{self._started}", service, self._release)
        self.note(f"{process.name} starts with the {self._release.value} release")
        await process.coordinator.open()
        self._processes.append(process)

    async def _stop(self, process: Process) -> None:
        self.note(f"{process.name} stops")
        if self.checker.list_awaited_children():
            objects = "two Sagas objects" if self.sagas_objects > 1 else "one Sagas object"
            self.count(f"a process with {objects} stopped while a parent waited")
        self._processes.remove(process)
        await process.coordinator.close()

    async def _restart(self) -> None:
        process = self.draw.choice(self._processes)
        await self._stop(process)
        await asyncio.sleep(self.draw.random())
        await self._add_process(process.service)

    async def _kill(self) -> None:
        process = self._processes.pop(self.draw.randrange(len(self._processes)))
        self.note(f"{process.name} is killed")
        if self.checker.list_awaited_children():
            self.count("a process was killed while a parent waited")
        self.killed.add(process.name)
        for sagas in process.sagas:
            sagas._runtime.abort(TransactionError(f"{process.name} was killed"))
        await process.coordinator.close()
        if self.mode == "remote":
            is_down = all(other.service != process.service for other in self._processes)
            if is_down and self.checker.list_awaited_children():
                self.count(f"{process.service} was down while a parent waited")
            await asyncio.sleep(6 * self.draw.random() ** 2)
        await self._add_process(process.service)

    async def _roll_out(self, release: Release) -> None:
        """Replace the processes one at a time, with both releases running in between."""
        self._release = release
        for process in list(self._processes):
            await self._add_process(process.service)
            await asyncio.sleep(2 * self.draw.random())
            await self._stop(process)

    async def _deploy(self) -> None:
        if self._release is Release.FIRST and self.checker.list_awaited_children():
            self.count("a rolling deploy began while a parent waited")
        await self._roll_out(Release.COMPATIBLE)

    async def _deploy_and_revert(self) -> None:
        if self._release is Release.FIRST:
            # A saga without a step would record the new one, and could not survive the revert.
            self.older_than_release = {
                saga
                for saga, state in self.checker.states.items()
                if state.state is SagaState.RUNNING and state.steps
            }
            await self._roll_out(Release.INCOMPATIBLE)
            await asyncio.sleep(3 * self.draw.random())
            await self._roll_out(Release.FIRST)


class _Loop(VirtualClockLoop):
    def has_outside_work(self) -> bool:
        """Return False: the simulation has no sockets or threads to wait for."""
        return False


def _create_loop() -> _Loop:
    with patch("time.time", lambda: EPOCH):
        return _Loop()


def _compute_scan_order(scanner: Any, saga_run: Any) -> int:
    """Replace a `hash`, which differs between Python processes."""
    return zlib.crc32(f"{saga_run.start.run} {scanner._engine.member}".encode())


def _describe(event: object) -> str:
    return f"{event!r:.150}"
