"""Deterministic simulation of long running actions with daemon crashes and lost messages.

It runs the real managers, drivers and rules on an in-memory log, in virtual time.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import msgspec
from uuid_utils import uuid7

from syncpoint import Settings
from syncpoint._operations.lra import rules
from syncpoint._operations.lra.manager import LRAManager, parse_run_id
from syncpoint._operations.lra.model import LongRunningAction, LRAOutcome
from syncpoint._operations.lra.rules import LRARequestError, ParticipantResponse
from syncpoint.coordinator.engine.statistics.stats import CoordinatorStats
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.retention import RetentionRegistry
from syncpoint.coordinator.model import MemberId, TransactionId
from syncpoint.participants.lra.protocol import Links

BASE = "http://127.0.0.1/lra-coordinator"
ACTIONS = 6
DAEMONS = 3
CALM_SECONDS = 120.0
"""Every action must finish within this time after the last fault."""


class ParticipantHistory(msgspec.Struct):
    """A participant's callbacks for one action. `heard` is the final status that it received."""

    done: list[str] = []
    heard: str = ""


class LRASimulation:
    """One simulation. Faults occur while `troubled` is true; `wrong` collects the violations."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        random.seed(seed)
        self.log = MemoryLog()
        self.troubled = True
        self.managers: dict[MemberId, LRAManager] = {}
        self.work: defaultdict[tuple[str, str], ParticipantHistory] = defaultdict(
            ParticipantHistory
        )
        self.reported: dict[str, str] = {}
        self.wrong: list[str] = []
        self._calls: dict[MemberId, set[asyncio.Task[Any]]] = defaultdict(set)
        self._number = 0

    # Daemons.

    @property
    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def start(self) -> None:
        """Start another daemon."""
        self._number += 1
        member = MemberId(f"daemon-{self._number}")

        async def living() -> set[MemberId]:
            return set(self.managers)

        engine = SimpleNamespace(
            log=self.log,
            member=member,
            stats=CoordinatorStats(),
            settings=Settings(),
            loop=asyncio.get_running_loop(),
            cluster=SimpleNamespace(
                drain_state=SimpleNamespace(ensure_not_drained=lambda callback: None),
                live_member_ids=living,
                read_members=lambda promptly=False: asyncio.sleep(0, {}),
            ),
            retention=RetentionRegistry(self.log, Settings()),
            ids=SimpleNamespace(
                generate=lambda: TransactionId(str(uuid7())),
                refresh_clock=lambda: asyncio.sleep(0),
                clock=SimpleNamespace(expiry_ms=lambda: int(self.now * 1000)),
            ),
            participants={},
        )
        coordinator: Any = SimpleNamespace(_require_engine=lambda: engine, log_url="memory:")
        caller: Any = self
        manager = self.managers[member] = LRAManager(coordinator, caller)
        manager.start()

    def crash(self) -> None:
        """Crash a random daemon, with all its pending requests."""
        member = self.chance.choice(sorted(self.managers))
        manager = self.managers.pop(member)
        for driver in list(manager.drivers.values()):
            driver.stop()
        for task in (*manager._background, *self._calls.pop(member, ())):
            task.cancel()

    async def call_any_manager[T](self, request: Callable[[LRAManager], Awaitable[T]]) -> T:
        """Send a request to a random daemon, and retry on another if it crashes."""
        while True:
            member = self.chance.choice(sorted(self.managers))
            task = asyncio.ensure_future(request(self.managers[member]))
            self._calls[member].add(task)
            await asyncio.wait({task})
            if not task.cancelled():
                return task.result()

    # Participants, in place of `CallbackClient`.

    async def call(self, lra: LongRunningAction, number: int, callback: str) -> ParticipantResponse:
        """Deliver a callback with random delays, sometimes losing the request or the response."""
        await asyncio.sleep(self.chance.uniform(0, 0.2))
        if self.troubled and self.chance.random() < 0.15:
            return ParticipantResponse(0, error="the request is lost")
        url = getattr(lra.participants[number].links, str(callback))
        response = self._serve(url.split("/")[3], lra, str(callback))
        await asyncio.sleep(self.chance.uniform(0, 0.2))
        if self.troubled and self.chance.random() < 0.15:
            return ParticipantResponse(0, error="the answer is lost")
        return response

    def _serve(self, name: str, lra: LongRunningAction, callback: str) -> ParticipantResponse:
        work = self.work[name, lra.id]
        if callback == "status":
            states = {"complete": "Completed", "compensate": "Compensated"}
            return ParticipantResponse(
                200, states.get(work.done[-1] if work.done else "", "Active")
            )
        if callback == "after":
            work.heard = lra.status
        elif callback != "forget":
            if work.done[-1:] == [callback]:
                self.wrong.append(f"{name} can tell its status, and was told to {callback} twice")
            work.done = [*work.done, callback]
        return ParticipantResponse(200)

    # Clients.

    async def shop(self, number: int, outer: str = "") -> str:
        """Run one action with some participants, and sometimes a nested action."""
        limit = 1_500 if self.chance.random() < 0.2 else 0
        started = await self.call_any_manager(
            lambda manager: manager.begin(BASE, "shop", outer, limit)
        )
        run = parse_run_id(started.id)
        for index in range(self.chance.randint(0, 3)):
            links = _links(f"p{index}")
            try:
                await self.call_any_manager(
                    lambda manager, links=links: manager.change(
                        run, lambda lra: rules.join(lra, links, "", 0)
                    )
                )
                self.work[f"p{index}", started.id] = self.work[f"p{index}", started.id]
            except LRARequestError:
                break  # its time limit has passed
        if not outer and self.chance.random() < 0.6:
            with suppress(LRARequestError):
                await self.shop(number, started.id)
        await asyncio.sleep(self.chance.uniform(0, 2))
        if outer and self.chance.random() < 0.3:
            return started.id  # its parent ends it
        outcome = self.chance.choice(list(LRAOutcome))
        ended = await self.call_any_manager(lambda manager: manager.end(run, outcome))
        if not outer and not ended.is_ending:
            self.reported[started.id] = ended.status
        return started.id

    async def run(self) -> None:
        """Run the workload with faults, let it settle, and check the result."""
        await self.log.open()
        for _ in range(DAEMONS):
            self.start()
        shopping = [asyncio.create_task(self.shop(index)) for index in range(ACTIONS)]
        for _ in range(self.chance.randint(2, 8)):
            await asyncio.sleep(self.chance.uniform(0, 1.5))
            self.crash()
            self.start()
            if self.chance.random() < 0.5:
                await self.call_any_manager(lambda manager: manager.scan())
        self.troubled = False
        await asyncio.gather(*shopping)
        manager, until = next(iter(self.managers.values())), self.now + CALM_SECONDS
        actions: dict[str, LongRunningAction] = {}
        while self.now < until and not (actions and all(map(_has_ended, actions.values()))):
            await asyncio.sleep(1)
            actions = {lra.id: lra async for lra in manager.all(include_ended=True)}
        self.check(actions)
        while self.managers:
            self.crash()

    def check(self, actions: dict[str, LongRunningAction]) -> None:
        """Check that every participant applied its action's outcome and was notified of it."""
        for lra in actions.values():
            parent = actions.get(lra.parent)
            if not _has_ended(lra):
                self.wrong.append(f"{lra.id} has not ended: {lra.status}")
            if parent and parent.status == "Cancelled" and lra.status != "Cancelled":
                self.wrong.append(f"{lra.id} is {lra.status} in a cancelled one")
            if self.reported.get(lra.id, lra.status) != lra.status:
                self.wrong.append(f"{lra.id} is {lra.status}, and its client was told otherwise")
        last = {"Closed": "complete", "Cancelled": "compensate"}
        for (name, action), work in self.work.items():
            lra = actions[action]
            if not any(participant.links == _links(name) for participant in lra.participants):
                continue
            if work.done[-1:] != [last.get(lra.status)] or work.heard != lra.status:
                self.wrong.append(f"{name} did {work.done}, heard {work.heard!r}: {lra.status}")
            if not lra.parent and len(set(work.done)) > 1:
                self.wrong.append(f"{name} did {work.done} in an action that is not nested")


def _has_ended(lra: LongRunningAction) -> bool:
    """Return whether the action finished, or its daemon crashed before returning its id."""
    return lra.is_finished or (lra.outcome is None and not lra.participants)


def _links(name: str) -> Links:
    base = f"http://127.0.0.1/{name}"
    return Links(*(f"{base}/{callback}" for callback in Links.__struct_fields__))


def simulate(seed: int) -> Counter[str]:
    """Run one simulation and return its violations."""
    from tests.support.virtual_time import VirtualLoop

    world: LRASimulation | None = None

    async def run() -> None:
        nonlocal world
        world = LRASimulation(seed)
        await world.run()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
    assert world is not None
    return Counter(world.wrong)
