"""Simulated network: messages are delayed, duplicated, or lost before or after their effect.

A call is two events in the world's queue: arrival and response. Losses are determined when the
message is sent, so a single event reports the timeout. A late response counts as lost.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from heapq import heappush
from typing import TYPE_CHECKING, Any

from tests.models.simulation.faults import CALL_TIMEOUT, Options
from tests.models.simulation.resources import HANGS

if TYPE_CHECKING:
    from tests.models.simulation.logserver import LogServer
    from tests.models.simulation.processes import Process
    from tests.models.simulation.snapshots import Freeze
    from tests.models.simulation.world import World

NEVER = float("inf")
WRITES = frozenset(
    (
        "propose",
        "record_answer",
        "name_attempt",
        "finish",
        "raise_horizon",
        "forget",
        "swept",
        "report",
    )
)
"""The operations of a log that write to its disk."""


class Network:
    """The links between processes, resources and logs of one world."""

    def __init__(self, world: World, options: Options) -> None:
        self.world = world
        self.loss = options.rate("loss", 0.005, 0.12)
        self.lost_answer = self.loss + options.rate("lost-answer", 0.005, 0.15)
        self.duplicate = self.lost_answer + options.rate("duplicate", 0.01, 0.2)
        self.delay = self.duplicate + options.rate("delay", 0.01, 0.2)
        self.delay_most = options.rate("delay", 0.5, 4.0)
        self.freezes: dict[LogServer, Freeze] = {}
        """The logs whose writes a snapshot holds back."""

    def heal(self) -> None:
        self.loss = self.lost_answer = self.duplicate = self.delay = 0.0

    def call(
        self,
        process: Process,
        server: Any,
        operation: Callable[[Any], Any],
        request: Any,
        done: Callable[[Any, Any], None],
        context: Any,
        once: bool = False,
        extra: float = 0.0,
    ) -> float:
        """Send a request, then call `done(context, response)` in the process; None on timeout."""
        if not process.alive:
            return NEVER
        if process.paused:
            arguments = (process, server, operation, request, done, context, once, extra)
            process.backlog.append((self.call, arguments))
            return NEVER
        world = self.world
        draw = world.random
        if (process.lacks or process.log_broken) and not process.reaches(server, operation):
            self._time_out(process, done, context, world.now + 0.02)
            return NEVER
        if process.crash_rate and draw() < process.crash_rate:
            process.crash()
            return NEVER
        now = world.now
        arrival = now + 0.002 + 0.02 * draw() + extra
        lost = False
        if self.delay:
            chance = draw()
            if chance < self.delay:
                if chance < self.loss:
                    world.count("a request is lost")
                    self._time_out(process, done, context, now + CALL_TIMEOUT)
                    return NEVER
                if chance < self.lost_answer:
                    lost = True
                elif chance < self.duplicate:
                    if not once:
                        self._again(now + 2.0 * draw() ** 2, server, operation, request)
                else:
                    arrival += self.delay_most * draw() ** 2
                    world.quiet_at = max(world.quiet_at, arrival)
        if arrival - now > CALL_TIMEOUT:
            lost = True
        world.sequence += 1
        heappush(
            world.queue,
            (
                arrival,
                world.sequence,
                self._arrive,
                (process, server, operation, request, done, context, lost),
            ),
        )
        if lost:
            self._time_out(process, done, context, now + CALL_TIMEOUT)
        return arrival

    def _arrive(
        self,
        process: Process,
        server: Any,
        operation: Callable[[Any], Any],
        request: Any,
        done: Callable[[Any, Any], None],
        context: Any,
        lost: bool,
    ) -> None:
        world = self.world
        response = None
        if self.freezes and (freeze := self._find_freeze(server, operation, request)):
            again = partial(self._arrive, process, server, operation, request, done, context, lost)
            if freeze.holds_back(process, again):
                return
        if server.down:
            world.count(_DOWN.get(operation.__name__, "a request finds its server down"))
        elif (primary := getattr(server, "isolated", None)) is not None:
            response = primary.serve(operation, request)
        elif process.disk_fails and operation.__name__ in WRITES:
            self._break_disk(process, operation, request)
        else:
            response = operation(request)
            if lost:
                world.count(_LOST.get(operation.__name__, "an answer is lost"))
        if lost or not process.alive:
            return
        if response is HANGS:
            request.answer = lambda vote: self._let_go(process, done, context, vote)
            return
        if world.healed:
            process.deliver(done, context, response)
            return
        world.sequence += 1
        heappush(
            world.queue,
            (
                world.now + 0.002 + 0.02 * world.random(),
                world.sequence,
                process.deliver,
                (done, context, response),
            ),
        )

    def _find_freeze(
        self, server: Any, operation: Callable[[Any], Any], request: Any
    ) -> Freeze | None:
        """Return the freeze of the log to which a request writes, if any."""
        if operation.__name__ == "carry":
            return self.freezes.get(request[0].log)
        return self.freezes.get(server) if operation.__name__ in WRITES else None

    def _let_go(
        self, process: Process, done: Callable[[Any, Any], None], context: Any, response: Any
    ) -> None:
        """Deliver the response of a server that kept its caller waiting."""
        self.world.at(0.01, process.deliver, done, context, response)

    def _break_disk(self, process: Process, operation: Callable[[Any], Any], request: Any) -> None:
        """Fail an fsync. The write may persist; the process exits and is restarted."""
        world = self.world
        process.disk_fails, process.log_broken = False, True
        world.note(f"the log breaks for {process}")
        if world.random() < 0.5:
            operation(request)
            world.count("S15 a write stands though its fsync failed")
        else:
            world.count("S15 a write is gone with its fsync")
        seconds = 0.2 + world.random()
        world.quiet_at = max(world.quiet_at, world.now + seconds)
        world.at(seconds, process.crash)

    def _again(self, at: float, server: Any, operation: Callable[[Any], Any], request: Any) -> None:
        world = self.world
        delay = at + 0.02 - world.now
        # Use the same sum as the event's time, or rounding could make the world quiet too early.
        world.quiet_at = max(world.quiet_at, world.now + delay)
        world.at(delay, self._arrive_again, server, operation, request)

    def _arrive_again(self, server: Any, operation: Callable[[Any], Any], request: Any) -> None:
        if server.down:
            return
        if freeze := self._find_freeze(server, operation, request):
            freeze.holds_back(None, partial(self._arrive_again, server, operation, request))
            return
        self.world.count("a request is delivered twice")
        if (primary := getattr(server, "isolated", None)) is not None:
            primary.serve(operation, request)
        else:
            operation(request)

    def _time_out(
        self, process: Process, done: Callable[[Any, Any], None], context: Any, at: float
    ) -> None:
        self.world.at(at - self.world.now, process.deliver, done, context, None)


_DOWN = {
    "propose": "S12 a decision waits for the log",
    "commit": "S25 a COMMIT PREPARED cannot reach its server and is tried again",
}

_LOST = {
    "propose": "S09 the log's answer is lost after it wrote",
    "prepare": "S20 a PREPARE's answer is lost",
    "commit": "S24 a COMMIT PREPARED's answer is lost",
    "commit_one_phase": "a one-phase commit's answer is lost",
    "ask": "a last resource's answer is lost",
}
