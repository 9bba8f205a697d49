"""Successive deploys of one saga function on one log, under a clock that the test advances."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import asynccontextmanager

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.testing import FAST_SETTINGS
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal.store import read_entries
from syncpoint.testing import saga_clock
from tests.support.waiting import until

DAY = 86400


class Deploy:
    """One version of a service. Its saga `trial` runs `body(deploy)`."""

    def __init__(self, log, calls, body, timeout=None, service="billing", is_sync=False):
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service=service)
        self.event = sagas.event

        @sagas.step(harmless=True)
        async def note(text: str) -> None:
            calls.append(text)

        @sagas.step(pivot=True)
        async def charge() -> None:
            calls.append("charge")

        async def trial() -> None:
            await body(self)

        def sync_trial() -> None:
            body(self)

        self.note, self.charge = note, charge
        if body is not None:
            self.trial = sagas.saga(timeout=timeout)(sync_trial if is_sync else trial)

    async def course(self):
        journal = self.sagas._runtime.engine().journal
        run = await journal.find_saga("t1")
        return SagaJournalState.from_entries(await read_entries(journal, run.start.run))

    async def taken_over(self):
        """Wait until this process runs the saga, or the saga is parked or has ended."""

        async def is_taken_over():
            if self.sagas._runtime.engine().drivers:
                return True
            state = await self.course()
            return state.parked or state.done

        await until(is_taken_over)


class Deploys:
    """Runs one deploy after another. `calls` lists the steps that ran in any of them."""

    def __init__(self, log=None):
        self.log = log or f"memory:deploys-{secrets.token_hex(8)}"
        self.calls = []
        self.now_ms = None

    def define(self, body, **options):
        return Deploy(self.log, self.calls, body, **options)

    @asynccontextmanager
    async def running(self, body, *, after=0, **options):
        """Open a deploy after `after` seconds without a worker. The first one starts the saga."""
        deploy = self.define(body, **options)
        with saga_clock(deploy.coordinator) as clock:
            deploy.advance = clock.advance
            is_first = self.now_ms is None
            if not is_first:
                await clock.advance((self.now_ms - clock.now_ms()) / 1000 + after)
            async with deploy.coordinator:
                if is_first:
                    start = deploy.trial.with_id("t1").start
                    await (asyncio.to_thread(start) if options.get("is_sync") else start())
                    self.now_ms = clock.now_ms()
                elif body is not None:
                    await deploy.taken_over()
                await clock.advance(0)
                yield deploy
            self.now_ms = clock.now_ms()

    async def run(self, body, seconds=0, **options):
        """Run a deploy for `seconds`, and return the saga's state then."""
        async with self.running(body, **options) as deploy:
            await deploy.advance(seconds)
            return await deploy.course()

    async def send(self, event, *, after):
        """Send an event from a process that has no saga function."""
        async with self.running(None, after=after) as deploy:
            await deploy.sagas.send("t1", event)


def script(*parts):
    """Return a saga body that sleeps for each number, notes each string, and then charges."""

    async def body(deploy):
        for part in parts:
            if callable(part):
                await part(deploy)
            else:
                # timing: a saga timer, which the tests skip
                await (deploy.note(part) if isinstance(part, str) else asyncio.sleep(part))
        await deploy.charge()

    return body
