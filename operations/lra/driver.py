"""Drive one long running action (LRA) to its requested outcome.

When an LRA is closed or cancelled, each service that has joined it must complete or compensate its
own work. The driver calls these participants until all have confirmed.

One member calls the participants, and the journal names it. Its successor first queries those that
have a status endpoint, because they may have been called. A nested LRA that is cancelled while it
closes stays with the closing member; otherwise a complete could arrive after a compensate.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.runtime.log_setup import (
    describe_error_type,
    emit,
    format_traceback_locations,
    retry_level,
)
from syncpoint.coordinator.runtime.retry import Backoff, jitter
from syncpoint.participants.lra.protocol import ParticipantStatus

from .callbacks import STATUS
from .journal import LRAJournalState
from .model import (
    AfterDelivered,
    CallbackType,
    ForgetDelivered,
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    ParticipantResponded,
)
from .rules import (
    MAX_BACKOFF,
    SUCCESS_STATUS,
    CallbackResult,
    ParticipantResponse,
    classify_callback,
    classify_status,
)
from .timeline import should_record_repeat

if TYPE_CHECKING:
    from .manager import LRAManager

logger = logging.getLogger("syncpoint.lra")

INITIAL_BACKOFF = 0.5
MAX_STATUS_ERRORS = 2
"""After this many 5xx responses from a status link, the callback is sent again. Some participants
fail the status request until they have been called, and a dead daemon may never have called."""


class LRADriver:
    """Calls an LRA's participants one at a time in reverse join order, retrying with backoff.

    `maybe_called` means that a previous owner may have called them. Those with a status link are
    then asked for their status first.
    """

    def __init__(self, manager: LRAManager, state: LRAJournalState, *, maybe_called: bool) -> None:
        self.state = state
        self.is_done = False
        self._manager = manager
        self._maybe_called = set(range(len(state.lra.participants))) if maybe_called else set()
        self._failures = Counter[int]()
        self._status_errors = Counter[int]()
        self._repeats_recorded = 0
        """The entries that only count failures. They are no progress, and keep the backoff."""
        self._passes_started = 0
        self._passes_finished = 0
        self._wakeup = asyncio.Event()
        self._pass_finished = asyncio.Condition()
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def wait_for_pass(self, seconds: float) -> None:
        """Start a new pass over the participants and wait up to `seconds` for it to finish."""
        awaited = self._passes_started + 1  # a pass in progress may have read an older state
        self._wakeup.set()
        try:
            async with asyncio.timeout(seconds), self._pass_finished:
                await self._pass_finished.wait_for(
                    lambda: self._passes_finished >= awaited or self.is_done
                )
        except TimeoutError:
            pass

    def wake(self) -> None:
        """Skip the backoff and re-read the journal, which another writer has changed.

        Ignored during a pass, when the change may be the driver's own. The next round of recovery
        calls this again if it was not.
        """
        if self._passes_finished == self._passes_started:
            self._wakeup.set()

    def stop(self) -> asyncio.Task[None]:
        """Cancel the driver and return its task. Another member takes over the LRA."""
        self._task.cancel()
        return self._task

    async def _run(self) -> None:
        run = self.state.run
        backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        failures = 0
        try:
            while True:
                self._wakeup.clear()
                self._passes_started += 1
                before = self.state.entries - self._repeats_recorded
                try:
                    await self._run_pass()
                except LogUnavailable as error:
                    failures += 1
                    level = retry_level(failures)
                    message = "action {run} is waiting for the log: {error}"
                    emit(logger, level, "waits", message, run=run, error=str(error))
                if not self.state.lra.has_pending_callbacks:
                    break
                await self._notify_pass_finished()
                if self.state.entries - self._repeats_recorded > before:
                    backoff.reset()
                else:
                    backoff.advance()
                await self._wait(jitter(backoff.delay))
        except LRAOwnershipLost:
            pass
        except Exception as error:
            message = "a bug stops action {run} in this process: {error} at {place}"
            kind = describe_error_type(error)
            place = format_traceback_locations(error)
            emit(logger, logging.CRITICAL, "broken", message, run=run, error=kind, place=place)
        finally:
            self.is_done = True
            self._manager.on_driver_done(self)
            await asyncio.shield(self._notify_pass_finished())

    async def _notify_pass_finished(self) -> None:
        self._passes_finished = self._passes_started
        async with self._pass_finished:
            self._pass_finished.notify_all()

    async def _wait(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._wakeup.wait()
        except TimeoutError:
            pass

    async def _run_pass(self) -> None:
        """Send all due callbacks, until every participant is either done or blocked."""
        if self._passes_started > 1:
            self.state = await self._manager.actions.read(self.state) or self.state
        blocked: set[int] = set()
        made_progress = True
        while made_progress:
            made_progress = False
            for number in reversed(range(len(self.state.lra.participants))):
                callback = self.state.lra.next_callback(number)
                if callback is None or number in blocked:
                    continue
                if await self._run_callback(number, callback):
                    made_progress = True
                else:
                    blocked.add(number)

    async def _run_callback(self, number: int, callback: CallbackType) -> bool:
        """Send one callback, record the result, and return whether the participant is done."""
        lra = self.state.lra
        if lra.participants[number].nested:
            return await self._run_nested(number, callback)
        if callback in (CallbackType.COMPLETE, CallbackType.COMPENSATE):
            return await self._complete_or_compensate(number, callback)
        response = await self._manager.caller.call(lra, number, callback)
        is_done = 200 <= response.status < 300 or response.status == 410
        if is_done:
            self._failures.pop(number, None)
            event = (
                ForgetDelivered(number)
                if callback is CallbackType.FORGET
                else AfterDelivered(number)
            )
            await self._record_event(number, callback, event)
        else:
            await self._record_error(number, callback, f"{callback}: {response.description}")
        return is_done

    async def _run_nested(self, number: int, callback: CallbackType) -> bool:
        lra = self.state.lra
        assert lra.outcome is not None
        result = await self._manager.end_nested(lra, lra.participants[number].nested, lra.outcome)
        if callback is CallbackType.FORGET and result.is_conclusive:
            await self._record_event(number, callback, ForgetDelivered(number))
            return True
        return await self._record_status(number, callback, result, "")

    async def _complete_or_compensate(self, number: int, callback: CallbackType) -> bool:
        lra = self.state.lra
        participant = lra.participants[number]
        outcome = lra.outcome
        assert outcome is not None
        was_called = number in self._maybe_called or participant.status not in (
            ParticipantStatus.ACTIVE,
            ParticipantStatus.COMPLETED,  # compensation is now due, and was not yet requested
        )
        if was_called and participant.links.status:
            response = await self._manager.caller.call(lra, number, STATUS)
            result = classify_status(outcome, response)
            errors = self._status_errors[number] + 1 if response.status >= 500 else 0
            self._status_errors[number] = errors % MAX_STATUS_ERRORS
            if not result.needs_callback and errors < MAX_STATUS_ERRORS:
                return await self._record_status(
                    number, callback, result, f"{STATUS}: {response.description}"
                )
        self._maybe_called.add(number)
        response = await self._manager.caller.call(lra, number, callback)
        if response.status == 202 and participant.links.status:
            response = ParticipantResponse(202, response.body)  # its Location is not needed
        result = classify_callback(outcome, response)
        return await self._record_status(
            number, callback, result, f"{callback}: {response.description}", response.location
        )

    async def _record_status(
        self,
        number: int,
        callback: CallbackType,
        result: CallbackResult,
        description: str,
        location: str = "",
    ) -> bool:
        outcome = LRAOutcome.CLOSE if callback is CallbackType.COMPLETE else LRAOutcome.CANCEL
        problem = "" if result.is_conclusive else description
        response = ParticipantResponded(number, result.status, problem, location)
        await self._record_response(callback, response)
        is_ended = self.state.lra.participants[number].has_ended(outcome)
        if is_ended and result.status is SUCCESS_STATUS[outcome]:
            self._maybe_called.discard(number)
        return is_ended

    async def _record_error(self, number: int, callback: CallbackType, problem: str) -> None:
        status = self.state.lra.participants[number].status
        await self._record_response(callback, ParticipantResponded(number, status, problem))

    async def _record_response(
        self, callback: CallbackType, response: ParticipantResponded
    ) -> None:
        """Record a response that differs from the last, and a few repeats of a failure."""
        number = response.number
        before = self.state.lra.participants[number]
        attempts = self._failures[number] + 1 if response.why else 0
        self._failures[number] = attempts
        response = replace(response, attempts=attempts)
        if response.why:
            self._manager.stats.lra_failures[callback] += 1
        if (response.status, response.why) != (before.status, before.why) or response.status_url:
            await self._record_event(number, callback, response)
        elif response.why and should_record_repeat(attempts, self._manager.failing_attempts):
            await self._record_event(number, callback, response)
            self._repeats_recorded += 1
        if response.why:
            self._log_failure(number, response.why)

    def _log_failure(self, number: int, problem: str) -> None:
        name = self.state.lra.participants[number].name
        run = self.state.run
        attempt = self._failures[number]
        message = (
            "callback to participant {participant} of action {run} failed (attempt {attempt}) and "
            "is retried: {why}; if the participant is permanently gone, run `syncpoint sagas skip "
            "{run} {number} --reason TEXT`"
        )
        emit(
            logger,
            retry_level(attempt),
            "asked-again",
            message,
            participant=name,
            run=run,
            why=problem,
            attempt=attempt,
            number=number,
        )

    async def _record_event(self, number: int, callback: CallbackType, event: LRAEvent) -> None:
        """Append an event, unless a different callback has become due for the participant."""
        await self._change(lambda lra: [event] if lra.next_callback(number) is callback else [])

    async def _change(self, decide: Callable[[LongRunningAction], Sequence[LRAEvent]]) -> None:
        def decide_if_owner(lra: LongRunningAction) -> Sequence[LRAEvent]:
            if lra.owner != self._manager.member:
                raise LRAOwnershipLost
            return decide(lra)

        updated = await self._manager.actions.change(self.state, decide_if_owner)
        if updated is None:
            raise LRAOwnershipLost
        self.state = updated


class LRAOwnershipLost(Exception):
    """Another member has taken over the LRA, or it has been purged."""
