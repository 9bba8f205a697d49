"""The Paxos store's client, which executes the plans of `Proposer` against the databases."""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.paxos.database import Database
from syncpoint.coordinator.paxos.health import MemberProblem, member_problems
from syncpoint.coordinator.paxos.place import PaxosPlace
from syncpoint.coordinator.paxos.proposer import Ask, Pause, Plan, Proposer, View
from syncpoint.coordinator.paxos.queue import Queue
from syncpoint.coordinator.paxos.requests import Accept, Held, Join, Look, Request, State
from syncpoint.coordinator.paxos.staleness import is_marked_stale
from syncpoint.coordinator.paxos.tables import make_tables
from syncpoint.coordinator.runtime.logs import log_event
from syncpoint.coordinator.stores.base import Limits, is_passing
from syncpoint.coordinator.stores.operations import Conditional, Performed
from syncpoint.coordinator.stores.retrying import RetryingStore, check_not_forked, keep_trying
from syncpoint.coordinator.stores.snapshot import touched

PATIENCE_SECONDS = 0.1
"""Extra wait for slower databases, when it matters which of them respond."""
PAUSE_SECONDS = 0.1
TEND_SECONDS = 1.0
"""Minimum time between attempts to bring lagging databases up to date."""
TRIMS_MOST = 50

_Result = TypeVar("_Result")

logger = logging.getLogger("syncpoint.log")


class Paxos(RetryingStore):
    """A `KeyValueStore` over a quorum of databases. Bound to the event loop that opened it."""

    limits = Limits(operations=1024, bytes=4 * 1024 * 1024, value_bytes=16 * 1024 * 1024)

    def __init__(
        self,
        url: PaxosPlace,
        *,
        request_seconds: float | None = None,
        proposer: type[Proposer] = Proposer,
        makes_tables: bool = True,
    ) -> None:
        super().__init__(request_seconds)
        self.place = url
        self.proposer = proposer(len(url.databases))
        self.databases: list[Database] = []
        self._makes_tables = makes_tables
        self._process = 0
        self._writes, self._reads = Queue(self._write), Queue(self._read)
        self._finding = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._tended = float("-inf")
        self.reported: dict[int, MemberProblem] = {}
        """The problems that were logged, by the member's index in the URL."""

    async def open(self) -> None:
        await self.close()
        self._process, self._finding = os.getpid(), asyncio.Lock()
        self.databases = [Database(database_url) for database_url in self.place.databases]
        await self._open_by(self._found)

    async def close(self) -> None:
        databases, self.databases = self.databases, []
        if not databases or self._process != os.getpid():
            return
        await self._writes.close()
        await self._reads.close()
        if self._tasks:  # requests to the slowest database may still be in progress
            await asyncio.wait(self._tasks, timeout=PATIENCE_SECONDS)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for database in databases:
            database.close()

    async def _found(self, seconds: float) -> None:
        """Find the existing log. If no database has one, create it in all of them."""
        try:
            await self.find()
        except (LogUnavailable, ConfigurationError):
            states = self.proposer.states.values()
            if not self._makes_tables or any(state.promised for state in states):
                raise
            await make_tables(self.place, seconds)
            await self.find()
        finally:
            self._check_different()

    def _check_different(self) -> None:
        """Reject two names for one database, which would count as two independent replicas."""
        states = self.proposer.states
        database_ids = [state.id for state in states.values()]
        duplicates = [
            str(self.databases[index].place)
            for index, state in states.items()
            if database_ids.count(state.id) > 1
        ]
        if duplicates:
            raise ConfigurationError(
                f"{' and '.join(duplicates)} are one database, or one is a copy of the other: name "
                "different ones in the log's URL, or drop the log's schema in the copy"
            )

    def _goes_on(self) -> bool:
        return bool(self.databases)

    async def trim(self) -> None:
        """Delete obsolete row versions in every database."""

        async def trim(database: Database) -> None:
            with suppress(Exception):  # an unreachable database is trimmed next time
                for _ in range(TRIMS_MOST):
                    if not await database.trim():
                        return

        await asyncio.gather(*map(trim, self.databases))

    async def replace_members(self) -> None:
        """Change the membership to exactly the databases in the URL."""
        await keep_trying(self._seconds * 2, self._replace_members)

    async def _replace_members(self, _: float) -> None:
        async with self._finding:
            await self._run(self.proposer.find())
            members = frozenset(state.id for state in self.proposer.states.values())
            if len(members) < len(self.databases):
                failures = [
                    str(database.failure) for database in self.databases if database.failure
                ]
                reason = "; ".join(failures) or "two of them are the same one"
                raise LogUnavailable(
                    "all databases in the log's URL have to answer before its members change: "
                    f"{reason}"
                )
            await self._run(self.proposer.find(members))
            view = self.proposer.view
        if view is None or view.members != members:
            raise self._trouble()

    async def _attempt(self, txn: Conditional, seconds: float) -> Performed:
        check_not_forked(self._process, "the log's client")
        if not self.databases:
            raise LogUnavailable(f"{self.place} is not open")
        queue = self._writes if touched(txn).writes else self._reads
        try:
            async with asyncio.timeout(max(seconds, 0.001)):
                return await queue.submit(txn)
        except TimeoutError as error:
            reason = f"{self.place} gave no answer within {seconds:.3g} s"
            raise LogUnavailable(reason) from error

    async def _write(self, txns: Sequence[Conditional]) -> Sequence[Performed]:
        written = await self._run(self.proposer.write(await self.find(), txns))
        if written is None:
            raise self._trouble()
        results: Sequence[Performed] = written.answer
        return results

    async def _read(self, txns: Sequence[Conditional]) -> Sequence[Performed]:
        result = await self._run(self.proposer.read(await self.find(), txns))
        if result is None:
            raise self._trouble()
        results: Sequence[Performed] = result.answer
        return results

    async def find(self) -> View:
        """Return the ballot to write in, finding or starting one if necessary.

        Raises `LogUnavailable` and `ConfigurationError`.
        """
        async with self._finding:
            if self.proposer.view is None:
                await self._run(self.proposer.find())
                self._warn()
            view = self.proposer.view
        if view is None:
            raise self._trouble()
        return view

    def _warn(self) -> None:
        """Log each problem of a member once, and again if it recurs."""
        if self.proposer.view is None:
            return
        problems = member_problems(self.proposer, self.databases)
        for index, problem in problems.items():
            if self.reported.get(index) != problem:
                log_event(
                    logger, logging.WARNING, "paxos-member", "%s: %s", problem.message, problem.fix,
                    place=str(self.databases[index].place), fix=problem.fix,
                )  # fmt: skip
        responding = self.proposer.states
        self.reported = {
            index: problem for index, problem in self.reported.items() if index not in responding
        } | problems
        self.proposer.stale -= {index for index, state in responding.items() if state.votes}

    async def catch_up(self, last: int, seconds: float) -> dict[int, State]:
        """Copy the slots up to `last` to all members, within `seconds`; return their states."""
        view = await self.find()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wait_for_requests()
                await self._run(self.proposer.bring_all(view, last))
                await self._wait_for_requests()
        states = await self._ask(Ask([(index, Look()) for index in range(len(self.databases))]))
        return {index: state for index, state in enumerate(states) if state is not None}

    async def _wait_for_requests(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _trouble(self) -> Exception:
        """Return an error that explains why no majority of the databases completed a request."""
        failures = [item.failure for item in self.databases if item.failure is not None]
        minority = (len(self.databases) - 1) // 2
        permanent = [item for item in failures if not is_passing(item)]
        if len(permanent) > minority:
            return type(permanent[0])("; ".join(map(str, permanent)))
        states = self.proposer.states
        restored = [
            str(self.databases[index].place)
            for index, state in states.items()
            if not state.votes and is_marked_stale(state)
        ]
        if len(restored) > minority:
            return ConfigurationError(
                f"{' and '.join(restored)} were restored from backups, and no majority "
                "remembers what "
                "was decided since: end all processes that use the log, and run "
                "`syncpoint log restored`"
            )
        stale = [
            f"{name} is an older copy, and needs a majority of the others" for name in restored
        ]
        reason = (
            "; ".join([*map(str, failures), *stale]) or "repeated conflicts with concurrent writers"
        )
        return LogUnavailable(f"no majority of the databases of {self.place} agrees: {reason}")

    # Plans.

    async def _run(self, plan: Plan[_Result]) -> _Result:
        """Execute a plan of the proposer: send its requests and feed it the responses."""
        responses: Any = None
        while True:
            try:
                broadcast = plan.send(responses)
            except StopIteration as done:
                result: _Result = done.value
                return result
            if isinstance(broadcast, Pause):
                await asyncio.sleep(random.uniform(0, PAUSE_SECONDS))
                responses = None
            else:
                responses = await self._ask(broadcast)

    async def _ask(self, broadcast: Ask) -> list[Any]:
        """Send requests concurrently and return once enough have completed. The rest continue."""
        tasks = [self._start(self._call(index, request)) for index, request in broadcast.calls]

        def answers() -> list[Any]:
            return [task.result() if task.done() else None for task in tasks]

        pending = set(tasks)
        while pending:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if pending and broadcast.suffice(answers()):
                if broadcast.patience:
                    await asyncio.wait(pending, timeout=PATIENCE_SECONDS)
                break
        return answers()

    async def _call(self, index: int, request: Request) -> Any:
        database = self.databases[index]
        primary = self.databases[request.primary] if isinstance(request, Join) else None
        response = await database.do(request, primary)
        if isinstance(response, Held):
            self.proposer.heard(response)
        elif response is None and isinstance(request, Accept):
            self._tend()
        return response

    def _tend(self) -> None:
        """Start a repair of lagging databases, at most once per `REPAIR_INTERVAL_SECONDS`."""
        now = asyncio.get_running_loop().time()
        if now - self._tended > TEND_SECONDS:
            self._tended = now
            self._start(self._bring_back())

    async def _bring_back(self) -> None:
        proposer = self.proposer
        async with self._finding:
            await self._run(proposer.find())
            self._warn()
        if proposer.view is not None:
            await self._run(proposer.bring_all(proposer.view))

    def _start(self, coroutine: Coroutine[Any, Any, _Result]) -> asyncio.Task[_Result]:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # mark it as retrieved: there may be no waiter left
