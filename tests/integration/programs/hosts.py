"""Run a program's function as a saga's step, as a Kafka handler, or in a called HTTP service."""

from __future__ import annotations

import asyncio
import contextvars
import io
import itertools
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import httpx
import uvicorn
from aiokafka import AIOKafkaProducer

from syncpoint import ConfigurationError, NoSuchSaga, Outcome, Sagas
from syncpoint.coordinator.transaction.context import current
from syncpoint.http import TransactionMiddleware, WSGITransactionMiddleware
from syncpoint.kafka import Consumer

from .effects import Circumstance
from .errors import Planned

MAX_STEP_ATTEMPTS = 6
"""A step retries status 500 and aborts without limit, but a program's failure may be permanent."""


class SagaHost:
    """The sagas of programs: one that runs a step, one that is only enqueued, and an inbox."""

    def __init__(self, coordinator, is_sync):
        self.sagas = sagas = Sagas(coordinator, service="shop")
        self._function = None
        self._attempts = 0
        step = sagas.step(transactional=True, harmless=True, backoff=0.001)

        @sagas.saga
        async def inbox() -> list[str]:
            notes = []
            while (note := await sagas.event("note", str)) != "end":
                notes.append(note)
            return notes

        if is_sync:

            @step
            def run_function() -> None:
                self._count_attempt()
                self._function()

            @sagas.saga
            def host() -> None:
                run_function()

            @sagas.saga
            def idle() -> None:
                pass

        else:

            @step
            async def run_function() -> None:
                self._count_attempt()
                await self._function()

            @sagas.saga
            async def host() -> None:
                await run_function()

            @sagas.saga
            async def idle() -> None:
                pass

        self.inbox = inbox
        self.idle = idle
        self._host = host

    def run_as_step(self, function):
        self._function = function
        self._attempts = 0
        return self._host()

    def _count_attempt(self):
        self._attempts += 1
        if self._attempts > MAX_STEP_ATTEMPTS:
            raise Planned("an undeclared exception parks the saga")

    async def move_rows(self):
        """Move the saga outbox's rows, since waiting for the worker's next poll would be slow."""
        await self.sagas._runtime.engine().mover.move_all()

    async def list_enqueued(self, effects):
        found = []
        for effect in effects:
            with suppress(NoSuchSaga):
                status = await self.sagas.handle(effect.tag).status()
                # A compensating parent blocks a late start by recording its child as compensated.
                is_independent = Circumstance.IN_REQUIRES_NEW in effect.circumstances
                may_be_blocked = is_independent and status.name == "COMPENSATED"
                if effect.expect() is not False or not may_be_blocked:
                    found.append(effect.tag)
        return found

    async def close_inbox(self, handle):
        """End an inbox, and return the events that it has received."""
        await self.sagas.send(handle.id, "note", "end")
        return await handle.result()


class Misconfigured(Exception):
    """Wraps a handler's `ConfigurationError`, which would stop the consumer of later programs."""


@contextmanager
def keep_consuming():
    try:
        yield
    except ConfigurationError as error:
        raise Misconfigured from error


class HandlerHost:
    """A consumer on a real broker, which starts on first use."""

    def __init__(self, coordinator, events, is_sync, brokers, topic):
        self._loop = asyncio.get_running_loop()
        self._is_sync = is_sync
        self._topic = topic
        self._producer = AIOKafkaProducer(bootstrap_servers=brokers)
        self._consumer = Consumer(
            coordinator,
            events,
            topic,
            topic,
            records_per_transaction=2,
            attempts=1,
            on_failure=self._give_up if is_sync else self._give_up_async,
            blocking=is_sync,
        )
        self._task = None
        self._function = None
        self._failures = []
        self._finished = asyncio.Queue()

    def run_as_handler(self, function):
        return self._wait(self._deliver(function, 1))

    def run_as_batch(self, function):
        return self._wait(self._deliver(function, 2))

    async def close(self):
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._producer.stop()

    def _wait(self, coroutine):
        if self._is_sync:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
        return coroutine

    async def _deliver(self, function, count):
        self._function = function
        self._failures.clear()
        if self._task is None:
            await self._producer.start()
            running = self._consumer.run(self._handle if self._is_sync else self._handle_async)
            self._task = asyncio.create_task(running, context=contextvars.Context())
        for values in ([b"run"] * count, [b""]):  # the empty record follows the others' callbacks
            await asyncio.gather(*[await self._producer.send(self._topic, each) for each in values])
            for _ in values:
                await self._finished.get()
        if self._failures:
            raise self._failures[0]

    def _report_commit(self):
        def report(outcome):
            if outcome is Outcome.COMMITTED:
                self._loop.call_soon_threadsafe(self._finished.put_nowait, None)

        current().after_end(report)

    def _handle(self, record):
        self._report_commit()
        if record.value:
            with keep_consuming():
                self._function()

    async def _handle_async(self, record):
        self._report_commit()
        if record.value:
            with keep_consuming():
                await self._function()

    def _give_up(self, _, error):
        self._failures.append(error.__cause__ if isinstance(error, Misconfigured) else error)
        self._report_commit()

    async def _give_up_async(self, record, error):
        self._give_up(record, error)


class ServiceHost:
    """An HTTP service on loopback, which starts on first use.

    Attributes:
        running: The requests that have not yet ended, which can outlast a cancelled caller.
    """

    def __init__(self, is_sync, secret):
        self._is_sync = is_sync
        self._secret = secret
        self._socket = socket.create_server(("127.0.0.1", 0))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._endpoints = {}
        self._numbers = itertools.count()
        self._client = None
        self._server = None
        self._serving = None
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}"
        self.running = set()

    @property
    def is_started(self):
        return self._client is not None

    def start(self, coordinator, services):
        """Serve with a coordinator, and call through the caller's `Services` participant."""
        options = {"coordinator": coordinator, "secret": self._secret}
        if self._is_sync:
            self._client = httpx.Client(transport=services.blocking.transport(), timeout=60)
            self._server = ThreadedServer(
                self._socket, WSGITransactionMiddleware(self._wsgi, **options)
            )
            threading.Thread(target=self._server.serve_forever, daemon=True).start()
        else:
            self._client = httpx.AsyncClient(transport=services.transport(), timeout=60)
            app = TransactionMiddleware(self._asgi, **options)
            self._server = uvicorn.Server(uvicorn.Config(app, lifespan="off", log_config=None))
            self._serving = asyncio.create_task(self._server.serve([self._socket]))

    def call_service(self, endpoint, status=204):
        """Post a request that runs the function. Returns the response, or its awaitable."""
        path = f"/{next(self._numbers)}"
        self._endpoints[path] = endpoint, status
        return self._client.post(self.url + path)

    async def _asgi(self, scope, receive, send):
        self.running.add(scope["path"])
        try:
            endpoint, status = self._endpoints.pop(scope["path"])
            await endpoint()
            await send({"type": "http.response.start", "status": status})
            await send({"type": "http.response.body"})
        finally:
            self.running.remove(scope["path"])

    def _wsgi(self, environ, start_response):
        endpoint, status = self._endpoints.pop(environ["PATH_INFO"])
        endpoint()
        start_response(f"{status} Done", [])
        return []


class ThreadedServer(socketserver.ThreadingMixIn, WSGIServer):
    """A WSGI server on a socket that is already listening."""

    daemon_threads = True

    def __init__(self, listening, app):
        super().__init__(listening.getsockname(), QuietHandler, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        self.server_name, self.server_port = listening.getsockname()
        self.setup_environ()
        self.set_app(app)


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *_):
        pass

    def get_stderr(self):
        return io.StringIO()
