"""Drive one transaction: perform the state machine's actions and feed their results back.

This is the loop described in `coordinator.protocol`. A driver is independent of its caller: if the
caller is cancelled or its deadline passes, the driver continues in its own tasks until every branch
has finished.

Failed actions are retried indefinitely with backoff and jitter, except during recovery, which tries
once because the next sweep retries. The driver makes no protocol decisions.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from syncpoint.coordinator.engine.measures import Measures
from syncpoint.coordinator.engine.transaction_log import THE_LOG, FullStory, Story
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogFull,
    ProtocolError,
    TransactionError,
)
from syncpoint.coordinator.events import (
    AbortRequested,
    Action,
    Answered,
    AskLastResource,
    Carry,
    ClaimStands,
    Commit,
    CommitOnePhase,
    Decide,
    Decided,
    Event,
    Finished,
    Forget,
    NotRecorded,
    Prepare,
    RecordAnswer,
    Refused,
    Report,
    Resolved,
    Rollback,
    Voted,
)
from syncpoint.coordinator.log.base import (
    Answer,
    BelowHorizon,
    CarriedLog,
    ClaimHeld,
    Incident,
    LockGone,
    Log,
    Mark,
    Proposal,
    Stands,
)
from syncpoint.coordinator.model import (
    ABORT,
    ABORTED_FIRST,
    FINISHED,
    Branch,
    BranchId,
    Claim,
    Ending,
    Outcome,
    Phase,
    Verdict,
    Vote,
    VoteKind,
)
from syncpoint.coordinator.participant import (
    Carrier,
    LastResource,
    OnePhase,
    Participant,
    Prompt,
    Send,
)
from syncpoint.coordinator.protocol import Transaction
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.alarm import in_time
from syncpoint.coordinator.runtime.retry import GivenUp, Patience, keep_trying

if TYPE_CHECKING:
    from syncpoint.coordinator.tracing import Spans

PREPARE_GRACE_SECONDS = 0.25
_OVER = (Phase.ENDED, Phase.UNKNOWN)
_T = TypeVar("_T")


class Surroundings(Protocol):
    """The services that a driver needs from the engine that owns it."""

    log: Log
    measures: Measures
    participants: Mapping[str, Participant]
    prompt: Mapping[str, Prompt]
    carriers: Mapping[str, Carrier]
    """The participants in the decision log's database, by name. Their commits can record decisions.
    """
    retry_first: float
    retry_most: float

    def mark(self, mark: Mark) -> None:
        """Queue a branch's completion record for a later write to the log."""

    def ended(self, driver: Any) -> None:
        """Handle a driver that has nothing left to do."""


class Effects:
    """Performs the actions of one transaction, on the engine's event loop."""

    full_story: FullStory | None = None
    stands: Stands | None = None  # set if the record was already read from the log

    def __init__(self, context: Surroundings, core: Transaction, retry_policy: Patience) -> None:
        self.core = core
        self.patience = retry_policy
        self.left: list[str] = []
        """Why actions were given up: retries are disabled, or a commit's outcome is unknowable."""
        self.log_says = ""
        """The log's last error, formatted as a suffix for messages."""
        self.elsewhere: dict[BranchId, Participant] = {}
        """For each branch prepared by a called service, the participant that finishes it."""
        self._around = context
        self._preparing: dict[BranchId, asyncio.Future[None] | None] = {}
        """Completes when the branch has voted. None on the fast path until a waiter needs it."""
        self._rolling_back: dict[BranchId, asyncio.Lock] = {}

    @property
    def story(self) -> Story:
        return self.full_story or Story(self.core)

    async def perform(self, action: Any) -> Event | None:
        """Perform an action and return its event, or None if it has none or was given up."""
        label, perform = EFFECTS[type(action)]
        failpoint.reach(f"{label}:before", self)
        try:
            event = await perform(self, action)
        except GivenUp as error:
            self.left.append(str(error))
            return None
        failpoint.reach(f"{label}:after", self)
        return event

    async def _prepare(self, action: Prepare) -> Event:
        branch = action.branch
        location = cast("CarriedLog", self._around.log).home if action.carries else None
        try:
            if location is None:
                vote = await self._participant(branch).prepare(branch.xid)
            else:
                vote = await self.carriers[branch.participant].prepare_or_stay(branch.xid, location)
        except Exception as error:
            vote = self._no_answer(branch, error)
        finally:
            self._preparing.pop(branch.id, None)
        return Voted(branch.id, vote)

    def _no_answer(self, branch: Branch, error: Exception) -> Vote:
        """Treat a failed prepare as a no. Rollback or recovery removes whatever was prepared."""
        self.story.no_answer(branch, error)
        reason = f"{branch.participant} did not answer prepare: {error}"
        return Vote(VoteKind.ABORTED, reason=reason, retryable=True)

    async def _decide(self, action: Decide) -> Event:
        return self._read_answer(self.stands or await self._insist_on(action))

    async def _insist_on(self, action: Decide, failure: Exception | None = None) -> Answer:
        proposal = self._proposal(action)
        return await self._retry(THE_LOG, lambda: self._around.log.propose(proposal), failure)

    @property
    def carriers(self) -> Mapping[str, Carrier]:
        return self._around.carriers

    def _proposal(self, action: Decide | Carry) -> Proposal:
        extras = action.claims, action.attachment, action.sagas
        if isinstance(action, Carry):
            return Proposal(self.core.id, action.decision, *extras, ended=action.branch.id)
        return Proposal(self.core.id, action.decision, *extras, action.locks)

    def _read_answer(self, response: Answer) -> Event:
        if isinstance(response, BelowHorizon):
            return Refused()
        if isinstance(response, ClaimHeld):
            return ClaimStands(response.claim, response.holder)
        if isinstance(response, LockGone):
            return ClaimStands(response.claim)
        if self.full_story is not None:
            self.full_story.ours |= response.ours
        record = response.record
        return Decided(record.decision, record.ended, record.answer)

    async def _carry(self, action: Carry) -> Event:
        branch, proposal = action.branch, self._proposal(action)
        log = cast("CarriedLog", self._around.log)
        try:
            carrier = self.carriers[branch.participant]
            response = await carrier.commit_carrying(branch, log.written(proposal))
        except Exception as error:
            vote = self._no_answer(branch, error)
            return AbortRequested(vote.reason, vote.retryable)
        finally:
            self._preparing.pop(branch.id, None)
        if isinstance(response, Ending):
            log.note_carried(proposal.transaction)
            return Decided(action.decision, frozenset((branch.id,)))
        try:  # nothing committed; the log may know the real cause
            rejection = await log.refusal(proposal)
        except TransactionError as error:
            return NotRecorded(f"{response.reason}; {error}", response.retryable)
        if isinstance(rejection, ClaimHeld):
            return ClaimStands(rejection.claim, rejection.holder)
        if rejection is not None:
            return NotRecorded(ABORTED_FIRST)
        return NotRecorded(response.reason, response.retryable)

    async def _commit_one_phase(self, action: CommitOnePhase) -> Event:
        participant = self._participant(action.branch)
        if not isinstance(participant, OnePhase):
            raise ProtocolError(f"{action.branch.participant} enlisted for one phase but has none")
        try:
            return Answered(*await participant.commit_one_phase(action.branch))
        except ProtocolError:
            raise
        except TransactionError as error:
            raise GivenUp(str(error)) from error

    async def _ask_last_resource(self, action: AskLastResource) -> Event:
        participant = self._participant(action.branch)
        if not isinstance(participant, LastResource):
            raise ProtocolError(f"{action.branch.participant} is no last resource")
        ask = partial(participant.ask, action.branch, commit=action.commit)
        return Answered(await self._retry(action.branch.participant, ask))

    async def _record_answer(self, action: RecordAnswer) -> Event:
        response = await self._retry(
            THE_LOG, lambda: self._around.log.record_answer(self.core.id, action.verdict)
        )
        return self._read_recorded(response)

    def _read_recorded(self, response: Verdict | None) -> Event:
        return Refused() if response is None else Resolved(response)

    async def _commit(self, action: Commit) -> Event:
        branch = action.branch
        return await self._end(branch, lambda: self._participant(branch).commit(branch))

    async def _roll_back(self, action: Rollback) -> Event:
        branch = action.branch
        if branch.id in self._preparing:
            preparing = self._preparing[branch.id] or asyncio.get_running_loop().create_future()
            self._preparing[branch.id] = preparing
            # The vote usually arrives soon, and cancelling a prepare loses the connection.
            _, pending = await asyncio.wait({preparing}, timeout=PREPARE_GRACE_SECONDS)
            if pending:
                preparing.cancel()
                await asyncio.wait({preparing})
        # A late vote triggers a second rollback, which must not overlap with the first.
        async with self._rolling_back.setdefault(branch.id, asyncio.Lock()):
            return await self._end(branch, lambda: self._participant(branch).rollback(branch))

    async def _end(self, branch: Branch, end: Callable[[], Awaitable[Ending]]) -> Event:
        return Finished(branch.id, await self._retry(branch.participant, end))

    async def _report(self, action: Report) -> Event | None:
        branch, ending = action.branch, action.ending
        self._around.measures.heuristics[branch.participant, ending.kind] += 1
        self.story.heuristic(branch, ending)
        gid, noticed_ms = str(branch.xid), int(time.time() * 1000)
        incident = Incident(gid, branch.participant, ending.kind, ending.evidence, noticed_ms)
        await self._retry(THE_LOG, lambda: self._around.log.report(incident))
        return None

    def _participant(self, branch: Branch) -> Participant:
        here = self._around.participants.get(branch.participant)
        participant = self.elsewhere.get(branch.id, here)
        if participant is None:
            raise ConfigurationError(
                f"no participant {branch.participant!r} here: a process that has it must end "
                f"branch {branch.xid}"
            )
        return participant

    async def _retry(
        self, target: str, attempt: Callable[[], Awaitable[_T]], failure: Exception | None = None
    ) -> _T:
        backoff = (self._around.retry_first, self._around.retry_most)
        return await keep_trying(target, attempt, self.patience, backoff, self._failed, failure)

    def _failed(self, target: str, attempt: int, error: Exception) -> None:
        if target == THE_LOG:
            self.log_says = f" ({error})"
        self.story.failed(target, attempt, error)


_Perform = Callable[[Effects, Any], Awaitable[Event | None]]
EFFECTS: dict[type, tuple[str, _Perform]] = {
    Prepare: ("prepare", Effects._prepare),
    Decide: ("decide", Effects._decide),
    Carry: ("carry", Effects._carry),
    CommitOnePhase: ("one-phase", Effects._commit_one_phase),
    AskLastResource: ("ask", Effects._ask_last_resource),
    RecordAnswer: ("record-answer", Effects._record_answer),
    Commit: ("commit", Effects._commit),
    Rollback: ("rollback", Effects._roll_back),
    Report: ("report", Effects._report),
}


class Driver(Effects):
    """Drives one transaction to its end. All methods are called on the engine's event loop."""

    def __init__(
        self,
        context: Surroundings,
        core: Transaction,
        *,
        deadline: float = 0.0,
        patience: Patience = Patience.FOR_EVER,
    ) -> None:
        super().__init__(context, core, patience)
        self.deadline = deadline
        self.born = asyncio.get_running_loop().time()
        self._step = core.step
        self.spans: Spans | None = None
        self.locks: tuple[str, ...] = ()
        """The names of the locks that the commit depends on, for display."""
        self._phase, self._since = core.phase, context.measures.clock()
        self._tasks: set[asyncio.Future[Any]] = set()
        self._sent, self._abandoned = 0, False
        self._decided_waiters: list[asyncio.Future[bool]] = []
        self._ended_waiters: list[asyncio.Future[bool]] = []
        self._broken: BaseException | None = None

    @property
    def over(self) -> bool:
        """True if the driver has finished, lost track of the outcome, given up or failed."""
        phase = self.core.phase
        if phase in _OVER or self._broken is not None:
            return True
        return bool(self.left) and not self._is_working

    @property
    def _is_working(self) -> bool:
        return bool(self._tasks) or self._sent > 0

    @property
    def broken(self) -> str:
        """A description of the bug that stopped this driver, or an empty string."""
        return "" if self._broken is None else f"{type(self._broken).__name__}: {self._broken}"

    @property
    def outcome(self) -> Outcome:
        return self.core.outcome or Outcome.UNKNOWN

    @property
    def decided(self) -> bool:
        return self.core.decided or self.over

    @property
    def silent(self) -> Sequence[str]:
        """One sentence for each participant, or the log, that has not responded yet."""
        names = [
            branch.participant for branch in self.core.branches if branch.id in self._preparing
        ]
        if not names and self.core.phase in (Phase.COMMIT_PROPOSED, Phase.ABORT_PROPOSED):
            return [f"{THE_LOG} had not answered{self.log_says}"]
        return [f"{name} had not answered" for name in dict.fromkeys(names)]

    def post(self, event: Event) -> None:
        """Apply an event and start its actions. Raises `ProtocolError` if it is illegal."""
        actions = self._step(event)
        if self.spans is not None:
            self.spans.tell(event, actions)
        phase, previous = self.core.phase, self._phase
        if phase is not previous:
            self._phase, self._since = phase, self._around.measures.passed(previous, self._since)
        for action in actions:
            self._start(action)
        if phase is not previous or phase in _OVER or self.left:  # otherwise no wait can have ended
            self._wake()

    def tell_in_full(self, seconds: float = 0.0, claims: tuple[Claim, ...] = ()) -> None:
        """Log every further step at DEBUG level. `seconds` is the transaction's timeout."""
        self.full_story = FullStory(self.core, seconds, claims)
        self._step = self.full_story.step

    async def until_decided(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the decision. Return False on timeout."""
        return self.decided or await self._wait(self._decided_waiters, timeout)

    async def until_over(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for all branches to finish. Return False on timeout."""
        return self.over or await self._wait(self._ended_waiters, timeout)

    async def _wait(self, waiters: list[asyncio.Future[bool]], timeout: float) -> bool:
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiters.append(waiter)
        return await in_time(waiter, timeout, partial(_release, [waiter], False))

    def _wake(self) -> None:
        if self._decided_waiters and self.decided:
            _release(self._decided_waiters, True)
        if self.over:
            _release(self._ended_waiters, True)
            if not self._is_working:
                self._around.ended(self)

    def abandon(self) -> None:
        """Stop immediately, and leave the remaining work to recovery."""
        self._abandoned = True
        for task in self._tasks:
            task.cancel()

    # Performing actions.

    def _start(self, action: Action) -> None:
        if isinstance(action, Forget):
            self._around.mark(Mark(self.core.id, action.branch))
            return
        send = self._ready_at_once(action)
        if send is not None:
            self._send(action, send)
            return
        task = self._start_task(action)
        if isinstance(action, Prepare | Carry):
            self._preparing[action.branch.id] = task

    def _start_task(self, action: Action) -> asyncio.Task[None]:
        return self._keep(self._run(action))

    def _keep(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._break(error)
        self._wake()

    def _break(self, error: BaseException) -> None:
        """Stop the driver after a bug in Syncpoint or in a participant."""
        if self._abandoned:
            return
        self._broken = self._broken or error
        self.story.broken(error)

    async def _run(self, action: Action) -> None:
        """Perform an action and post the resulting event."""
        event = await self.perform(action)
        if event is not None:
            self.post(event)

    # Fast path that avoids creating tasks, which are most of a commit's CPU cost.

    def _ready_at_once(self, action: Action) -> Send | None:
        """Return a function that sends the action without a task, or None if it needs one."""
        if isinstance(action, Decide):
            one_try = self.stands is not None or self.patience is Patience.ONCE
            return None if one_try else partial(self._propose, action)
        if isinstance(action, RecordAnswer):
            return None if self.patience is Patience.ONCE else partial(self._record, action)
        if isinstance(action, Prepare) and action.carries:
            return self._stay(action.branch)
        if not isinstance(action, Prepare | Commit | AskLastResource):
            return None
        if isinstance(action, AskLastResource) and not action.commit:
            return None
        branch = action.branch
        participant = self._around.prompt.get(branch.participant)
        if participant is None or (self.elsewhere and branch.id in self.elsewhere):
            return None
        try:
            if isinstance(action, Prepare):
                return participant.prepare_at_once(branch.xid)
            return participant.commit_at_once(branch)
        except Exception as error:
            self.story.not_at_once(branch, error)
            return None

    def _stay(self, branch: Branch) -> Send | None:
        """Return a send function that votes READY without I/O, if the branch can stay open."""
        location = cast("CarriedLog", self._around.log).home
        if location is None:
            return None
        vote = self.carriers[branch.participant].stay_at_once(branch.xid, location)
        return None if vote is None else lambda voted: voted(vote)

    def _send(self, action: Any, send: Send) -> None:
        handle = _TAKES[type(action)]
        if isinstance(action, Prepare):
            self._preparing[action.branch.id] = None

        def callback(response: Any) -> None:
            self._sent -= 1
            if self._abandoned:
                return
            try:
                if failpoint.handler is not None:
                    failpoint.reach(f"{EFFECTS[type(action)][0]}:after", self)
                handle(self, action, response)
            except BaseException as error:
                self._break(error)
                self._wake()

        if failpoint.handler is not None:
            failpoint.reach(f"{EFFECTS[type(action)][0]}:before", self)
        self._sent += 1
        try:
            send(callback)
        except Exception as error:  # the request may or may not have been sent
            if not isinstance(action, Decide | RecordAnswer):
                self.story.not_at_once(action.branch, error)
            asyncio.get_running_loop().call_soon(callback, error)

    def _voted(self, action: Prepare, response: Vote | Exception) -> None:
        name = action.branch.id
        preparing = self._preparing.pop(name)
        if preparing is not None and not preparing.done():  # a rollback that timed out cancels it
            preparing.set_result(None)
        vote = response if isinstance(response, Vote) else self._no_answer(action.branch, response)
        self.post(Voted(name, vote))

    def _propose(self, action: Decide, callback: Callable[[Answer | BaseException], None]) -> None:
        self._ask_log(self._around.log.propose(self._proposal(action)), callback)

    def _record(
        self, action: RecordAnswer, callback: Callable[[Verdict | BaseException | None], None]
    ) -> None:
        self._ask_log(self._around.log.record_answer(self.core.id, action.verdict), callback)

    def _ask_log(self, request: Awaitable[Any], callback: Callable[[Any], None]) -> None:
        task = asyncio.ensure_future(request)
        self._tasks.add(task)

        def done(future: asyncio.Future[Any]) -> None:
            self._tasks.discard(future)
            cancelled = future.cancelled()
            error = asyncio.CancelledError() if cancelled else future.exception()
            callback(future.result() if error is None else error)

        task.add_done_callback(done)

    def _proposed(self, action: Decide, response: Answer | BaseException) -> None:
        if isinstance(response, LogFull) and response.nothing_written and action.decision != ABORT:
            self.post(NotRecorded(str(response)))  # certain only because this was the first attempt
        elif isinstance(response, Exception):
            self._keep(self._propose_again(action, response))
        elif isinstance(response, BaseException):
            raise response
        else:
            self.post(self._read_answer(response))

    async def _propose_again(self, action: Decide, failure: Exception) -> None:
        self.post(self._read_answer(await self._insist_on(action, failure)))

    def _asked(self, action: AskLastResource, response: Ending | Exception | None) -> None:
        if response == FINISHED:
            self.post(Answered(Verdict.COMMIT))
        else:
            self._start_task(action)

    def _recorded(self, action: RecordAnswer, response: Verdict | BaseException | None) -> None:
        if isinstance(response, Exception):
            self._start_task(action)  # the regular path retries
        elif isinstance(response, BaseException):
            raise response
        else:
            self.post(self._read_recorded(response))

    def _committed(self, action: Commit, response: Ending | Exception | None) -> None:
        if isinstance(response, Ending):
            self.post(Finished(action.branch.id, response))
        else:
            self._start_task(action)


def _release(waiters: list[asyncio.Future[bool]], reached: bool) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(reached)
    waiters.clear()


_TAKES: dict[type, Callable[[Driver, Any, Any], None]] = {
    Prepare: Driver._voted,
    Decide: Driver._proposed,
    AskLastResource: Driver._asked,
    RecordAnswer: Driver._recorded,
    Commit: Driver._committed,
}
"""The method that handles the response to each action sent on the fast path."""
