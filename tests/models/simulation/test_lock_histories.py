"""Locks under pauses, false failure detection and clock skew, with and without each rule.

The real code acquires, releases and compares. The log is slow and loses responses, and time is
virtual.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any, cast

import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import LockLost, LogUnavailable
from syncpoint.coordinator.locks import acquire
from syncpoint.coordinator.locks.lock import AsyncLock, LockCoordinator
from syncpoint.coordinator.log.base import KeyAttempt, KeyState, Proposal, ReadResult, Recorded
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import (
    Claim,
    Decision,
    MemberId,
    TransactionId,
    Verdict,
    id_floor,
    id_time_ms,
)
from tests.support.virtual_time import VirtualLoop

SEEDS = 40
PROCESSES, ROUNDS = 4, 8
TTL_SECONDS = 0.5
HOUR_MS = 3_600_000
NAME = "stock"


class World:
    """One log, a counter that is incremented under the lock, and the processes that do so."""

    def __init__(self, seed: int, register: type[LogState], compares: bool) -> None:
        self.random = Random(seed)
        self.register = register(new_log_state().identity)
        self.start_ms = self.register.identity.created_ms + 10 * HOUR_MS
        self.compares = compares
        self.greatest = self.number = self.added = 0
        self.holders: list[int] = []
        """The tokens in the order in which the log granted them."""

    async def pause(self, most: float) -> None:
        await asyncio.sleep(self.random.random() * most)

    def arrive(self, token: int) -> int:
        """Check the fencing token, as a resource does at the start of each transaction."""
        if self.compares and token < self.greatest:
            raise LockLost(NAME, "the resource has seen a later holder")
        self.greatest = max(self.greatest, token)
        return self.number

    def named(self, attempt: KeyAttempt) -> None:
        if not self.holders or self.holders[-1] != id_time_ms(attempt.transaction):
            self.holders.append(id_time_ms(attempt.transaction))

    def forget(self) -> None:
        """Age the log so that the name of a free lock is purged."""
        attempt = self.register._attempts.get(Claim("lock", NAME))
        if attempt is not None and not attempt.timeout_ms:
            self.register.raise_horizon(id_floor(id_time_ms(attempt.transaction) + 1))
            self.register.forget(10)
            self.register.forget_keys(10, since_ms=0, before_ms=1 << 47)


class UnreliableLog(MemoryLog):
    """Slow log that sometimes loses the response to an applied write."""

    def __init__(self, world: World) -> None:
        super().__init__(world.register)
        self._world = world

    async def read_key(self, claim: Claim) -> KeyState:
        await self._world.pause(0.02)
        return await super().read_key(claim)

    async def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        world = self._world
        await world.pause(0.05)
        state = await super().name_attempt(claim, attempt, expected)
        if state.attempt == attempt:
            world.named(attempt)
        await world.pause(0.02)
        if world.random.random() < 0.05:
            raise LogUnavailable("the answer is lost")
        return state


class Process:
    """Stand-in for a coordinator and its engine."""

    blocking = None
    is_heartbeat_failing = False
    member_count = PROCESSES
    settings = Settings()

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.log = UnreliableLog(world)
        self.loop = asyncio.get_running_loop()
        self.member = MemberId(f"{number:016x}")
        self.identity = world.register.identity
        self.awaited_locks: dict[object, object] = {}
        self.releasing: dict[object, bool] = {}
        self.participants: dict[str, object] = {}
        self.members = self
        self.cluster = self
        self.ids = self
        self.reporter = self
        self.retention = self
        self.skew_ms = world.random.choice((-3, 0, 0, 3)) * HOUR_MS

    def _require_engine(self) -> Any:
        return self

    async def record(self, setting: str) -> None:
        """All simulated processes have the same retention."""

    def _check_outside_transaction(self) -> None:
        """Locks can be taken."""

    @property
    def clock_ms(self) -> int:
        return self.world.start_ms + self.skew_ms + int(self.loop.time() * 1000)

    def generate(self) -> TransactionId:
        digits = f"{self.world.random.getrandbits(48):012x}"
        return TransactionId(id_floor(self.clock_ms)[:-12] + digits)

    def run_until_closed(self, work: Coroutine[Any, Any, None]) -> None:
        acquire.run_in_background(work)

    async def register_holder(self, seconds: float) -> None:
        """Every process is registered."""

    async def find_holder(self, member: MemberId) -> Heartbeat | None:
        await self.world.pause(0.01)
        wrong = self.world.random.random() < 0.02  # a live member is considered dead
        return None if wrong else Heartbeat(self.clock_ms, 1)

    async def work(self) -> None:
        world = self.world
        await self.log.open()
        for _ in range(ROUNDS):
            try:
                async with AsyncLock(
                    cast(LockCoordinator, self), [NAME], TTL_SECONDS, 60.0
                ) as lock:
                    seen = world.arrive(lock.token)
                    await self._sleep()
                    world.arrive(lock.token)
                    world.number, world.added = seen + 1, world.added + 1
                    await self._sleep()
                    await self._commit(lock)
            except LockLost, LogUnavailable:
                pass
            if world.random.random() < 0.1:
                world.forget()

    async def _sleep(self) -> None:
        await self.world.pause(4 * TTL_SECONDS if self.world.random.random() < 0.3 else 0.05)

    async def _commit(self, lock: AsyncLock) -> None:
        """Commit to a resource that checks no token, so that only the decision checks it."""
        transaction = acquire.ticket_after(self.generate(), self.world.register.horizon)
        held = tuple(lock._held_locks)
        proposal = Proposal(transaction, Decision(Verdict.COMMIT), locks=held)
        result = await self.log.propose(proposal)
        named = self.world.register.read_key(held[0].claim).attempt
        if isinstance(result, Recorded) and (named is None or named.transaction != held[0].ticket):
            raise AssertionError("a former holder has committed")


def run(seed: int, register: type[LogState] = LogState, *, compares: bool = True) -> None:
    async def live() -> None:
        world = World(seed, register, compares)
        await asyncio.gather(*(Process(world, number).work() for number in range(PROCESSES)))
        assert world.holders == sorted(set(world.holders)), "a token did not grow"
        assert world.number == world.added, "an update was lost"
        assert world.added > ROUNDS

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(live())


@pytest.mark.parametrize("seed", range(SEEDS))
def test_no_update_is_lost_and_tokens_increase(seed: int) -> None:
    run(seed)


class LocksIgnored(LogState):
    def propose(self, proposal: Proposal) -> Any:
        return super().propose(Proposal(proposal.transaction, proposal.decision))


class NamesBlindly(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        self._attempts[claim] = attempt
        return self.read_key(claim)


def _by_the_clock_alone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(acquire, "ticket_after", lambda drawn, former: drawn)


def _without_the_horizon(patch: pytest.MonkeyPatch) -> None:
    async def read(self: UnreliableLog, transaction: TransactionId) -> ReadResult:
        return ReadResult(None, id_floor(0))

    patch.setattr(UnreliableLog, "read", read)


def _nothing(patch: pytest.MonkeyPatch) -> None:
    """Patch nothing."""


BUGS: dict[str, tuple[type[LogState], bool, Callable[[pytest.MonkeyPatch], None]]] = {
    "the resource compares no token": (LogState, False, _nothing),
    "the decision compares no lock": (LocksIgnored, True, _nothing),
    "a name is replaced blindly": (NamesBlindly, True, _nothing),
    "a ticket is the clock's alone": (LogState, True, _by_the_clock_alone),
    "a forgotten name begins anew": (LogState, True, _without_the_horizon),
}


@pytest.mark.parametrize("bug", list(BUGS))
def test_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    register, compares, prepare = BUGS[bug]
    prepare(monkeypatch)
    with pytest.raises(AssertionError):
        for seed in range(SEEDS):
            run(seed, register, compares=compares)
