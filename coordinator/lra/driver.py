"""Drive one LRA to its requested outcome by calling its participants until all have confirmed."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.lra.answers import ENDED, Answer, Known, read_callback, read_state
from syncpoint.coordinator.lra.caller import STATUS, Caller
from syncpoint.coordinator.lra.journal import Actions, Standing
from syncpoint.coordinator.lra.model import (
    Answered,
    Event,
    Forgotten,
    LongRunningAction,
    Notified,
    Task,
    Way,
)
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.runtime.logs import kind_of, log_event, raised_at, retry_level
from syncpoint.participants.lra.wire import ParticipantStatus

logger = logging.getLogger("syncpoint.lra")

PAUSE_FIRST = 0.5
PAUSE_MOST = 30.0
STATUS_ERRORS_MAX = 2
"""After this many 5xx responses from a status link, the callback is sent again. Some participants
fail the status request until they have been called, and a dead daemon may never have called."""


class Elsewhere(Exception):
    """Another member has taken over the LRA, or it has been purged."""


class Home(Protocol):
    """The services that a driver needs from its manager."""

    member: MemberId
    actions: Actions
    caller: Caller

    async def end_nested(self, parent: LongRunningAction, nested: str, outcome: Way) -> Known:
        """Propagate a parent's outcome to a nested LRA and return its status as a participant."""

    def left(self, driver: Driver) -> None:
        """Handle a driver that has stopped."""


class Driver:
    """Calls an LRA's participants one at a time in reverse join order, retrying with backoff.

    `maybe_called` means that a previous owner may have called them. Those with a status link are
    then asked for their status first.
    """

    def __init__(self, host: Home, state: Standing, *, unsure: bool) -> None:
        self.known = state
        self.is_done = False
        self._home = host
        self._unsure = set(range(len(state.lra.participants))) if unsure else set()
        self._failures = Counter[int]()
        self._status_errors = Counter[int]()
        self._begun = 0
        self._passes = 0
        self._hurry = asyncio.Event()
        self._passed = asyncio.Condition()
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def passed(self, seconds: float) -> None:
        """Start a new pass over the participants and wait up to `seconds` for it to finish."""
        awaited = self._begun + 1
        self._hurry.set()
        try:
            async with asyncio.timeout(seconds), self._passed:
                await self._passed.wait_for(lambda: self._passes >= awaited or self.is_done)
        except TimeoutError:
            pass

    def hurry(self) -> None:
        """Skip the backoff and re-read the journal, which another writer has changed."""
        self._hurry.set()

    def stop(self) -> asyncio.Task[None]:
        """Cancel the driver and return its task. Another member takes over the LRA."""
        self._task.cancel()
        return self._task

    async def _run(self) -> None:
        run, backoff, failures = self.known.run, PAUSE_FIRST, 0
        try:
            while True:
                self._hurry.clear()
                self._begun += 1
                before = self.known.entries
                try:
                    await self._pass()
                except LogUnavailable as error:
                    failures += 1
                    level, message = retry_level(failures), "action %s is waiting for the log: %s"
                    log_event(logger, level, "waits", message, run, error, run=run)
                if not self.known.lra.has_tasks:
                    break
                await self._tell_passed()
                backoff = (
                    PAUSE_FIRST if self.known.entries > before else min(backoff * 2, PAUSE_MOST)
                )
                await self._wait(random.uniform(backoff / 2, backoff))
        except Elsewhere:
            pass
        except Exception as error:
            message = "a bug stops action %s in this process: %s at %s"
            fields = {"run": run, "error": kind_of(error), "place": raised_at(error)}
            log_event(logger, logging.CRITICAL, "broken", message, *fields.values(), **fields)
        finally:
            self.is_done = True
            self._home.left(self)
            await asyncio.shield(self._tell_passed())

    async def _tell_passed(self) -> None:
        self._passes = self._begun
        async with self._passed:
            self._passed.notify_all()

    async def _wait(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._hurry.wait()
        except TimeoutError:
            pass

    async def _pass(self) -> None:
        """Send all due callbacks, until every participant is either done or blocked."""
        if self._begun > 1:
            self.known = await self._home.actions.read(self.known) or self.known
        blocked: set[int] = set()
        made_progress = True
        while made_progress:
            made_progress = False
            for number in reversed(range(len(self.known.lra.participants))):
                callback = self.known.lra.task_of(number)
                if callback is None or number in blocked:
                    continue
                if await self._do(number, callback):
                    made_progress = True
                else:
                    blocked.add(number)

    async def _do(self, number: int, callback: Task) -> bool:
        """Send one callback, record the result, and return whether the participant is done."""
        lra = self.known.lra
        if lra.participants[number].nested:
            return await self._do_nested(number, callback)
        if callback in (Task.COMPLETE, Task.COMPENSATE):
            return await self._end(number, callback)
        response = await self._home.caller.ask(lra, number, callback)
        is_done = 200 <= response.status < 300 or response.status == 410
        if is_done:
            event = Forgotten(number) if callback is Task.FORGET else Notified(number)
            await self._note(number, callback, event)
        else:
            await self._note_why(number, callback, f"{callback}: {response.told}")
        return is_done

    async def _do_nested(self, number: int, callback: Task) -> bool:
        lra = self.known.lra
        assert lra.way is not None
        result = await self._home.end_nested(lra, lra.participants[number].nested, lra.way)
        if callback is Task.FORGET and result.is_clear:
            await self._note(number, callback, Forgotten(number))
            return True
        return await self._know(number, callback, result, "")

    async def _end(self, number: int, callback: Task) -> bool:
        lra = self.known.lra
        participant, outcome = lra.participants[number], lra.way
        assert outcome is not None
        was_called = number in self._unsure or participant.status not in (
            ParticipantStatus.ACTIVE,
            ParticipantStatus.COMPLETED,  # compensation is now due, and was not yet requested
        )
        if was_called and participant.links.status:
            response = await self._home.caller.ask(lra, number, STATUS)
            result = read_state(outcome, response)
            errors = self._status_errors[number] + 1 if response.status >= 500 else 0
            self._status_errors[number] = errors % STATUS_ERRORS_MAX
            if not result.calls and errors < STATUS_ERRORS_MAX:
                return await self._know(number, callback, result, f"{STATUS}: {response.told}")
        self._unsure.add(number)
        response = await self._home.caller.ask(lra, number, callback)
        if response.status == 202 and participant.links.status:
            response = Answer(202, response.body)  # its Location is not needed
        result = read_callback(outcome, response)
        return await self._know(
            number, callback, result, f"{callback}: {response.told}", response.location
        )

    async def _know(
        self, number: int, callback: Task, result: Known, description: str, location: str = ""
    ) -> bool:
        outcome = Way.CLOSE if callback is Task.COMPLETE else Way.CANCEL
        problem = "" if result.is_clear else description
        before = self.known.lra.participants[number]
        if (result.status, problem) != (before.status, before.why) or location:
            await self._note(number, callback, Answered(number, result.status, problem, location))
        if problem:
            self._say(number, problem)
        is_ended = self.known.lra.participants[number].has_ended(outcome)
        if is_ended and result.status is ENDED[outcome]:
            self._unsure.discard(number)
        return is_ended

    async def _note_why(self, number: int, callback: Task, problem: str) -> None:
        participant = self.known.lra.participants[number]
        if participant.why != problem:
            await self._note(number, callback, Answered(number, participant.status, problem))
        self._say(number, problem)

    def _say(self, number: int, problem: str) -> None:
        self._failures[number] += 1
        name, run = self.known.lra.participants[number].name, self.known.run
        attempt = self._failures[number]
        message = (
            "callback to participant %s of action %s failed (attempt %d) and is retried: %s; if "
            "the participant is permanently gone, run `syncpoint sagas skip %s %d --reason TEXT`"
        )
        log_event(
            logger, retry_level(attempt), "asked-again", message, name, run, attempt, problem, run,
            number, participant=name, run=run, why=problem, attempt=attempt,
        )  # fmt: skip

    async def _note(self, number: int, callback: Task, event: Event) -> None:
        """Append an event, unless a different callback has become due for the participant."""
        await self._change(lambda lra: [event] if lra.task_of(number) is callback else [])

    async def _change(self, decide: Callable[[LongRunningAction], Sequence[Event]]) -> None:
        def decide_if_owner(lra: LongRunningAction) -> Sequence[Event]:
            if lra.owner != self._home.member:
                raise Elsewhere
            return decide(lra)

        updated = await self._home.actions.change(self.known, decide_if_owner)
        if updated is None:
            raise Elsewhere
        self.known = updated
