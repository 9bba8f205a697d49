"""The HTTP clients of the three services. They repeat a request until it has its response."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, nullcontext

import httpx

from tests.faults.timing import pace
from tests.faults.torture.soak.checker import RECOVERY_BOUND, Round
from tests.faults.torture.soak.model import POOL_SIZE, ROUTES, STEADY_ROUTES, kind_of
from tests.faults.torture.soak.services.environment import ServicesEnvironment
from tests.faults.torture.soak.workload import CYCLE_SECONDS, Workload

FIRST_RETRY_DELAY = 0.5
MAX_RETRY_DELAY = 8.0
MAX_OUTAGE_RETRIES = POOL_SIZE
"""The concurrent retries of work that needs a failed service. Such work accumulates, so without a
limit the load would rise throughout an outage, and the check for growth would count its sockets.
"""


class ServicesWorkload(Workload):
    steady_kinds = tuple(STEADY_ROUTES)
    stage: ServicesEnvironment

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._outage_retries = asyncio.Semaphore(MAX_OUTAGE_RETRIES)
        # With a new connection for each request, all processes of a service get some.
        limits = httpx.Limits(max_keepalive_connections=0)
        async with (
            super().running(),
            httpx.AsyncClient(limits=limits, timeout=RECOVERY_BOUND, trust_env=False) as self._http,
            asyncio.TaskGroup() as self._requests,
        ):
            yield

    def submit(self, kind: str) -> str:
        """Start a request, and return the work's id."""
        name = self.expect(kind)
        work = self.stage.round.work[name]
        work.awaits_response = True
        work.is_affected = self.stage.is_blocked(name)
        self._requests.create_task(self._request(name, self.stage.round))
        return name

    async def prepare(self) -> None:
        await self.wait_for_work([self.submit("http-order"), self.submit("saga-order")])

    async def generate(self) -> None:
        while True:
            for kind in self.random.sample(self.steady_kinds, len(STEADY_ROUTES)):
                self.submit(kind)
                await pace(CYCLE_SECONDS / len(STEADY_ROUTES))

    async def resume(self) -> list[str]:
        """Give the work that waited for a service its bound, and submit every kind again."""
        return [*self.end_outage(self.bounds), *map(self.submit, self.steady_kinds)]

    def end_outage(self, bounds: Mapping[str, float]) -> list[str]:
        """Let these bounds count from now for all unfinished work, and return its ids."""
        self.stage.down.clear()
        self.restart_bounds()
        waiting = {name: work for name, work in self.stage.round.work.items() if not work.finished}
        for name, work in waiting.items():
            work.is_affected = False
            work.bound = bounds[kind_of(name)]
        return list(waiting)

    async def _request(self, name: str, evidence: Round) -> None:
        route = ROUTES[kind_of(name)]
        url = self.stage.http_url(route.services[0]) + route.path
        work = evidence.work[name]
        delay = FIRST_RETRY_DELAY
        while evidence is self.stage.round:
            is_outage_retry = work.is_affected and delay > FIRST_RETRY_DELAY
            try:
                async with self._outage_retries if is_outage_retry else nullcontext():
                    response = await self._http.post(url, json={"id": name, **route.body})
            except httpx.TransportError as error:  # a process that stops resets its backlog
                work.error = repr(error)
            else:
                if response.status_code == route.status:
                    work.awaits_response = False
                    return
                work.error = f"{response.status_code} {response.text}"
                evidence.failed_requests[name] = work.error
            await pace(delay)
            delay = min(2 * delay, MAX_RETRY_DELAY)
