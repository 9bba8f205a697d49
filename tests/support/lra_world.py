"""Long running actions in a world of one thread: daemons crash, and what is sent gets lost.

The keepers, drivers and rules are the real ones, on a log in memory and in virtual time.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, TypeVar

import msgspec
from uuid_utils import uuid7

from syncpoint import Settings
from syncpoint.coordinator.engine.stats import CoordinatorStats
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.lra import rules
from syncpoint.coordinator.lra.manager import LRAManager, parse_run_id
from syncpoint.coordinator.lra.model import LongRunningAction, LRAOutcome
from syncpoint.coordinator.lra.responses import ParticipantResponse
from syncpoint.coordinator.lra.rules import LRARequestError
from syncpoint.coordinator.model import MemberId, TransactionId
from syncpoint.participants.lra.protocol import Links

BASE = "http://127.0.0.1/lra-coordinator"
ACTIONS = 6
DAEMONS = 3
CALM_SECONDS = 120.0
"""So long after the last fault everything has ended."""

_T = TypeVar("_T")


class Work(msgspec.Struct):
    """What a participant did for an action; `heard` is the status that it was told at the end."""

    done: list[str] = []
    heard: str = ""


class World:
    """`troubled` is over when faults are; `wrong` is what should not have happened."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        random.seed(seed)
        self.log = MemoryLog()
        self.troubled = True
        self.keepers: dict[MemberId, LRAManager] = {}
        self.work: defaultdict[tuple[str, str], Work] = defaultdict(Work)
        self.told: dict[str, str] = {}
        self.wrong: list[str] = []
        self._calls: dict[MemberId, set[asyncio.Task[Any]]] = defaultdict(set)
        self._number = 0

    # Daemons.

    @property
    def now(self) -> float:
        return asyncio.get_running_loop().time()

    def start(self) -> None:
        """One more daemon."""
        self._number += 1
        member = MemberId(f"daemon-{self._number}")

        async def living() -> set[MemberId]:
            return set(self.keepers)

        engine = SimpleNamespace(
            log=self.log,
            member=member,
            measures=CoordinatorStats(),
            settings=Settings(),
            loop=asyncio.get_running_loop(),
            draw=lambda: TransactionId(str(uuid7())),
            duty=SimpleNamespace(refuse_new_work=lambda what: None),
            living=living,
            alive=lambda: asyncio.sleep(0, {}),
            refresh_clock=lambda: asyncio.sleep(0),
            clock=SimpleNamespace(expiry_ms=lambda: int(self.now * 1000)),
            participants={},
        )
        coordinator: Any = SimpleNamespace(engine=lambda: engine, log_url="memory:")
        caller: Any = self
        keeper = self.keepers[member] = LRAManager(coordinator, caller)
        keeper.start()

    def crash(self) -> None:
        """One of them stops where it stands, with all that it was asked for."""
        member = self.chance.choice(sorted(self.keepers))
        keeper = self.keepers.pop(member)
        for driver in list(keeper.drivers.values()):
            driver.stop()
        for task in (*keeper._background, *self._calls.pop(member, ())):
            task.cancel()

    async def ask_one(self, request: Callable[[LRAManager], Awaitable[_T]]) -> _T:
        """The answer of any daemon; who gets none asks another."""
        while True:
            member = self.chance.choice(sorted(self.keepers))
            task = asyncio.ensure_future(request(self.keepers[member]))
            self._calls[member].add(task)
            await asyncio.wait({task})
            if not task.cancelled():
                return task.result()

    # Participants, in the place of `Caller`.

    async def ask(self, lra: LongRunningAction, number: int, what: str) -> ParticipantResponse:
        """Requests and answers take their time, and some are lost."""
        await asyncio.sleep(self.chance.uniform(0, 0.2))
        if self.troubled and self.chance.random() < 0.15:
            return ParticipantResponse(0, error="the request is lost")
        url = getattr(lra.participants[number].links, str(what))
        answer = self._serve(url.split("/")[3], lra, str(what))
        await asyncio.sleep(self.chance.uniform(0, 0.2))
        if self.troubled and self.chance.random() < 0.15:
            return ParticipantResponse(0, error="the answer is lost")
        return answer

    def _serve(self, name: str, lra: LongRunningAction, what: str) -> ParticipantResponse:
        work = self.work[name, lra.id]
        if what == "status":
            states = {"complete": "Completed", "compensate": "Compensated"}
            return ParticipantResponse(
                200, states.get(work.done[-1] if work.done else "", "Active")
            )
        if what == "after":
            work.heard = lra.status
        elif what != "forget":
            if work.done[-1:] == [what]:
                self.wrong.append(f"{name} can tell its status, and was told to {what} twice")
            work.done = [*work.done, what]
        return ParticipantResponse(200)

    # Clients.

    async def shop(self, number: int, outer: str = "") -> str:
        """One action with some participants, perhaps with another one inside it."""
        limit = 1_500 if self.chance.random() < 0.2 else 0
        begun = await self.ask_one(lambda keeper: keeper.begin(BASE, "shop", outer, limit))
        run = parse_run_id(begun.id)
        for each in range(self.chance.randint(0, 3)):
            links = _links(f"p{each}")
            try:
                await self.ask_one(
                    lambda keeper, links=links: keeper.change(
                        run, lambda lra: rules.join(lra, links, "", 0)
                    )
                )
                self.work[f"p{each}", begun.id] = self.work[f"p{each}", begun.id]
            except LRARequestError:
                break  # its time is over
        if not outer and self.chance.random() < 0.6:
            with suppress(LRARequestError):
                await self.shop(number, begun.id)
        await asyncio.sleep(self.chance.uniform(0, 2))
        if outer and self.chance.random() < 0.3:
            return begun.id  # its parent ends it
        way = self.chance.choice(list(LRAOutcome))
        ended = await self.ask_one(lambda keeper: keeper.end(run, way))
        if not outer and not ended.is_ending:
            self.told[begun.id] = ended.status
        return begun.id

    async def run(self) -> None:
        """Everything, until a while after the last fault; then look at what has come of it."""
        await self.log.open()
        for _ in range(DAEMONS):
            self.start()
        shopping = [asyncio.create_task(self.shop(each)) for each in range(ACTIONS)]
        for _ in range(self.chance.randint(2, 8)):
            await asyncio.sleep(self.chance.uniform(0, 1.5))
            self.crash()
            self.start()
            if self.chance.random() < 0.5:
                await self.ask_one(lambda keeper: keeper.scan())
        self.troubled = False
        await asyncio.gather(*shopping)
        keeper, until = next(iter(self.keepers.values())), self.now + CALM_SECONDS
        found: dict[str, LongRunningAction] = {}
        while self.now < until and not (found and all(map(_has_ended, found.values()))):
            await asyncio.sleep(1)
            found = {lra.id: lra async for lra in keeper.all(include_ended=True)}
        self.check(found)
        while self.keepers:
            self.crash()

    def check(self, found: dict[str, LongRunningAction]) -> None:
        """Each participant did what its action came to, and heard of it."""
        for lra in found.values():
            parent = found.get(lra.parent)
            if not _has_ended(lra):
                self.wrong.append(f"{lra.id} has not ended: {lra.status}")
            if parent and parent.status == "Cancelled" and lra.status != "Cancelled":
                self.wrong.append(f"{lra.id} is {lra.status} in a cancelled one")
            if self.told.get(lra.id, lra.status) != lra.status:
                self.wrong.append(f"{lra.id} is {lra.status}, and its client was told otherwise")
        last = {"Closed": "complete", "Cancelled": "compensate"}
        for (name, action), work in self.work.items():
            lra = found[action]
            if not any(each.links == _links(name) for each in lra.participants):
                continue
            if work.done[-1:] != [last.get(lra.status)] or work.heard != lra.status:
                self.wrong.append(f"{name} did {work.done}, heard {work.heard!r}: {lra.status}")
            if not lra.parent and len(set(work.done)) > 1:
                self.wrong.append(f"{name} did {work.done} in an action that is not nested")


def _has_ended(lra: LongRunningAction) -> bool:
    """Or nobody got its id, since the daemon crashed that began it."""
    return lra.is_finished or (lra.way is None and not lra.participants)


def _links(name: str) -> Links:
    place = f"http://127.0.0.1/{name}"
    return Links(*(f"{place}/{what}" for what in Links.__struct_fields__))


def play(seed: int) -> Counter[str]:
    """What was wrong in the history of this seed."""
    from tests.support.virtual import VirtualLoop

    world: World | None = None

    async def run() -> None:
        nonlocal world
        world = World(seed)
        await world.run()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
    assert world is not None
    return Counter(world.wrong)
