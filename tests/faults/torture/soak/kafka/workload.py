"""The shop's clients. Each waits for its response, so a slow machine gets less load."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import count, cycle
from random import Random

import httpx
import msgspec

from tests.faults.timing import pace
from tests.faults.torture.soak.kafka.environment import KafkaEnvironment
from tests.faults.torture.soak.kafka.model import (
    BAD_RECORDS,
    DEADLINE_HEADER,
    PLAIN_KINDS,
    POPULAR_KEYS,
    Change,
    Exchange,
    Form,
    Kind,
    Submission,
)
from tests.support.waiting import PATIENCE

CLIENTS = 6
MAX_REQUEST_INTERVAL = 0.4
RETRY_INTERVAL = 0.3
FIRST_TIMEOUT = 3.0
"""Shorter than a pause, so that a request is repeated while its first attempt still exists."""
MIX = (
    *(kind for kind in Kind if kind is not Kind.INVALID_RECORD),
    *(Kind.CHANGE, Kind.SAVEPOINTS, Kind.INTERRUPTED, Kind.ABANDONED) * 3,
)
"""A scenario has only one invalid record, whose five attempts hold up all orders for seconds."""
HEADER_NAMES = ("trace", "", "NULL", "it's", 'a\\b,{"}%s', "größe")
SPECIAL_BYTES = (None, b"", b"NULL", b"\\x27'%s$1")
LARGE_SIZE = 30_000


class ShopClients:
    """Sends requests, and records them in the evidence."""

    def __init__(self, stage: KafkaEnvironment, http: httpx.AsyncClient, seed: int) -> None:
        self._stage = stage
        self._http = http
        self._random = Random(seed)
        self._numbers = count()
        self._kinds = self._generate_kinds()
        self._forms = {
            kind: cycle(Form if kind in PLAIN_KINDS else (Form.IMPLICIT, Form.JOINED))
            for kind in Kind
        }
        self._latency = 0.0
        """Of the latest global change. Deadlines follow it, to reach the commit on any machine."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send the load during the block, and then let the open requests finish."""
        stopped = asyncio.Event()

        async def run_client() -> None:
            while not stopped.is_set():
                await self._act(next(self._kinds))
                await pace(self._random.uniform(0, MAX_REQUEST_INTERVAL))

        async with asyncio.TaskGroup() as group:
            group.create_task(self.submit(Kind.INVALID_RECORD))
            for _ in range(CLIENTS):
                group.create_task(run_client())
            yield
            stopped.set()

    async def submit(
        self,
        kind: Kind,
        rows: Sequence[bytes] = (),
        idempotency_key: str = "",
        form: Form | None = None,
    ) -> Submission:
        """Send a request until it has a final response. By default it changes random rows."""
        request = self._build_request(kind, rows, form or next(self._forms[kind]))
        exchange = Exchange(request)
        self._stage.evidence.exchanges.append(exchange)
        key = idempotency_key or request.id
        give_up = time.monotonic() + 2 * PATIENCE
        while not exchange.is_finished and time.monotonic() < give_up:
            if len(exchange.statuses) > 1:
                await pace(RETRY_INTERVAL)
            copies = range(2 if kind is Kind.DUPLICATE else 1)
            attempts = (self._attempt(request, key, len(exchange.statuses)) for _ in copies)
            exchange.statuses += await asyncio.gather(*attempts)
        return request

    async def _act(self, kind: Kind) -> None:
        if kind is Kind.REUSED_KEY:
            first = await self.submit(Kind.CHANGE, form=Form.IMPLICIT)
            await self.submit(kind, idempotency_key=first.id)
        elif kind is Kind.OVERTAKEN:
            rows = self._random.sample(POPULAR_KEYS, 1)
            async with asyncio.TaskGroup() as group:
                waiting = group.create_task(self.submit(kind, rows))
                while not waiting.done():
                    await self.submit(Kind.CHANGE, rows)
                    await asyncio.wait([waiting], timeout=RETRY_INTERVAL)
        else:
            await self.submit(kind)

    async def _attempt(self, request: Submission, key: str, earlier_attempts: int) -> int:
        headers = {"Idempotency-Key": key, "Connection": "close"}  # either worker gets the next
        if request.kind in (Kind.INTERRUPTED, Kind.ABANDONED) and not earlier_attempts:
            headers[DEADLINE_HEADER] = str(self._random.uniform(0, self._latency))
        timeout = FIRST_TIMEOUT * (1 + earlier_attempts)
        if request.kind is Kind.ABANDONED:
            timeout = 2 * PATIENCE  # otherwise it could begin after the tables have been read
        if request.quantity is None:
            method, path = "POST", "/plain/products" if request.form is Form.PLAIN else "/products"
            body = [] if request.kind is Kind.MALFORMED else msgspec.to_builtins(request)
        else:
            method, path = "PUT", f"/orders/{request.id}?quantity={request.quantity}"
            body = None
        try:
            response = await self._http.request(
                method, path, json=body, headers=headers, timeout=timeout
            )
        except httpx.TransportError:
            return 0
        if request.kind is Kind.CHANGE and request.form is not Form.PLAIN and response.is_success:
            self._latency = response.elapsed.total_seconds()
        return response.status_code

    def _generate_kinds(self) -> Iterator[Kind]:
        while True:
            yield from self._random.sample(MIX, len(MIX))

    def _build_request(self, kind: Kind, rows: Sequence[bytes], form: Form) -> Submission:
        random = self._random
        id = f"{kind}-{next(self._numbers)}"
        if kind in (Kind.ORDER, Kind.INVALID_ORDER):
            return Submission(id, kind, quantity=random.randint(1, 99) if kind is Kind.ORDER else 0)
        if kind is Kind.SAVEPOINTS:
            rows = POPULAR_KEYS
        elif not rows:
            rows = random.sample(POPULAR_KEYS, 1 if kind in BAD_RECORDS else random.randint(1, 2))
        changes = [self._build_change(f"{id}.{n}", row) for n, row in enumerate(sorted(rows))]
        failing = random.sample(changes, random.randint(1, 2)) if kind is Kind.SAVEPOINTS else ()
        return Submission(
            id, kind, tuple(changes), tuple(change.id for change in failing), form=form
        )

    def _build_change(self, id: str, row: bytes) -> Change:
        names = self._random.choices(HEADER_NAMES, k=self._random.randrange(4))
        headers = [(name, self._choose_bytes()) for name in names]
        return Change(row, self._choose_bytes(), (("id", id.encode()), *headers))

    def _choose_bytes(self) -> bytes | None:
        random = self._random
        every_byte = bytes(random.sample(range(256), 256))
        size = LARGE_SIZE if random.random() < 0.1 else random.randrange(64)
        return random.choice((*SPECIAL_BYTES, every_byte, random.randbytes(size)))
