"""Serve a test's scripted responses through the real middleware, without a network.

The middleware runs on the caller's own coordinator, as for a service that calls itself. Only the
endpoint is replaced: it enlists one branch, which records how it ends, and sends the response.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from functools import partial
from http.client import responses
from typing import Any, NamedTuple, Protocol

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch, BranchId, BranchOutcome, Xid
from syncpoint.coordinator.runtime.import_hook import get_imported
from syncpoint.coordinator.runtime.loop_thread import run_on_loop
from syncpoint.coordinator.transaction.context import current
from syncpoint.coordinator.transaction.remote import CalleeTransaction, enlist_votes

from .asgi import Message, Receive, Send, TransactionMiddleware
from .messages import CALL_HEADER, PROBE, SECOND_PHASE_PATH
from .participant import Services, get_secret, is_listed
from .redirects import SAFE_METHODS
from .remote_service import Address, DecisionSender


class ScriptedResponse(NamedTuple):
    """A response of the stand-in."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class CallRecord(Protocol):
    """Where the stand-in notes how a call's work has ended."""

    outcome: Any


class Script(Protocol):
    """The test's responses."""

    def require(self, method: str, url: str) -> None:
        """Raise `AssertionError` if the request has no response."""

    def take(
        self, method: str, url: str, body: bytes
    ) -> tuple[CallRecord, tuple[int, Mapping[str, str], bytes] | BaseException]:
        """Record a call, and return its record with its response or error."""


class ScriptedServices:
    """A `ServiceSubstitute` that answers from a script. Its branches name `participant`."""

    def __init__(
        self, coordinator: Coordinator, services: Services, script: Script, participant: str
    ) -> None:
        self._coordinator = coordinator
        self._services = services
        self._script = script
        self._participant = participant
        self._middleware = TransactionMiddleware(
            self._run_endpoint, coordinator=coordinator, secret=get_secret(services)
        )
        self.sender = _InProcessSender(self._middleware)

    def intercept(
        self, request: Any, was_sent: Callable[[BaseException], bool]
    ) -> Callable[[Any], Awaitable[Any]] | None:
        """See `ServiceSubstitute.intercept`."""
        return partial(self._send, was_sent) if self._accepts(request) else None

    def intercept_blocking(
        self, request: Any, was_sent: Callable[[BaseException], bool]
    ) -> Callable[[Any], Any] | None:
        """See `ServiceSubstitute.intercept_blocking`."""
        return partial(self._send_blocking, was_sent) if self._accepts(request) else None

    def _accepts(self, request: Any) -> bool:
        if not is_listed(self._services, request.url):
            return False
        if not (_is_from(request, "httpx", "Request") or _is_from_requests(request)):
            raise ConfigurationError(
                f"stand_in() supports httpx and requests, but {request.method} "
                f"{Address.parse(request.url)} is from another client: run the real service"
            )
        self._script.require(request.method, str(request.url))
        return True

    async def _send(self, was_sent: Callable[[BaseException], bool], request: Any) -> Any:
        record, response = self._take(request, await request.aread(), was_sent)
        if CALL_HEADER in request.headers:
            response = await self._serve(request, record, response)
        return _convert_response(request, response)

    def _send_blocking(self, was_sent: Callable[[BaseException], bool], request: Any) -> Any:
        record, response = self._take(request, _read_body(request), was_sent)
        if CALL_HEADER in request.headers:
            loop = self._coordinator.loop
            assert loop is not None
            response = run_on_loop(loop, self._serve(request, record, response))
        return _convert_response(request, response)

    def _take(
        self, request: Any, body: bytes, was_sent: Callable[[BaseException], bool]
    ) -> tuple[CallRecord, ScriptedResponse]:
        """Return a call's record and response, or raise its scripted error."""
        record, result = self._script.take(request.method, str(request.url), body)
        # Outside a transaction, a service commits before it responds.
        is_alone = CALL_HEADER not in request.headers
        if isinstance(result, BaseException):
            record.outcome = "committed" if is_alone and was_sent(result) else "rolled back"
            raise result
        response = ScriptedResponse(*result)
        record.outcome = "committed" if is_alone and response.status < 400 else "rolled back"
        return record, response

    async def _serve(
        self, request: Any, record: CallRecord, response: ScriptedResponse
    ) -> ScriptedResponse:
        scope = _build_scope(request.method, Address.parse(request.url).path, request.headers)
        return await _request(self._middleware, scope | {"script": (record, response)}, b"")

    async def _run_endpoint(self, scope: Any, receive: Receive, send: Send) -> None:
        record, response = scope["script"]
        transaction = current()
        assert isinstance(transaction, CalleeTransaction)
        engine = transaction.engine
        branch = BranchId(next(engine.ids.branch_prefixes) + transaction.driver.name.branch_suffix)
        xid = Xid(transaction.log_id, engine.member, transaction.id, branch)
        record.outcome = "prepared"
        enlist_votes(transaction, [Branch(xid, self._participant)], _RecordingCompleter(record))
        if scope["method"] in SAFE_METHODS:
            transaction.tables.unchanged_branches.add(xid.branch)
        headers = _encode_headers(response.headers)
        await send({"type": "http.response.start", "status": response.status, "headers": headers})
        await send({"type": "http.response.body", "body": response.body})


class _RecordingCompleter:
    """A `BranchCompleter` that only notes the outcome."""

    def __init__(self, record: CallRecord) -> None:
        self._record = record

    async def commit(self, branch: Branch) -> BranchOutcome:
        self._record.outcome = "committed"
        return FINISHED

    async def rollback(self, branch: Branch) -> BranchOutcome:
        self._record.outcome = "rolled back"
        return FINISHED


class _InProcessSender(DecisionSender):
    """Passes second-phase requests to the middleware, also after the stand-in's block."""

    def __init__(self, middleware: TransactionMiddleware) -> None:
        super().__init__(verify=False, keepalive=0.0)
        self._middleware = middleware

    async def post(self, base: Address, body: str) -> tuple[int, Mapping[str, str], str]:
        scope = _build_scope("POST", SECOND_PHASE_PATH, {CALL_HEADER: PROBE})
        response = await _request(self._middleware, scope, body.encode())
        return response.status, response.headers, response.body.decode()


async def _request(app: TransactionMiddleware, scope: Any, body: bytes) -> ScriptedResponse:
    """Run one ASGI request in an empty context, as a server would."""
    messages: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.request", "body": body}

    async def send(message: Message) -> None:
        messages.append(message)

    # A service also continues when its caller is cancelled.
    await asyncio.shield(asyncio.create_task(app(scope, receive, send), context=Context()))
    start, content = messages
    headers = {name.decode().title(): value.decode() for name, value in start["headers"]}
    return ScriptedResponse(start["status"], headers, content["body"])


def _build_scope(method: str, path: str, headers: Mapping[str, str]) -> dict[str, Any]:
    own = {name: value for name, value in headers.items() if name.title().startswith("Syncpoint-")}
    return {"type": "http", "method": method, "path": path, "headers": _encode_headers(own)}


def _encode_headers(headers: Mapping[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers.items()]


def _is_from(request: object, library: str, class_name: str) -> bool:
    module = get_imported(library)  # each client is optional
    return module is not None and isinstance(request, getattr(module, class_name))


def _is_from_requests(request: object) -> bool:
    return _is_from(request, "requests", "PreparedRequest")


def _read_body(request: Any) -> bytes:
    if not _is_from_requests(request):
        return bytes(request.read())
    from urllib3.util.request import body_to_chunks

    # The application's generator may also yield text.
    chunks: Any = body_to_chunks(request.body, request.method, io.DEFAULT_BUFFER_SIZE).chunks or ()
    return b"".join(chunk.encode() if isinstance(chunk, str) else chunk for chunk in chunks)


def _convert_response(request: Any, response: ScriptedResponse) -> Any:
    """Return the response as the request's library would have received it."""
    status, headers, body = response
    if not _is_from_requests(request):
        import httpx

        return httpx.Response(status, headers=headers, stream=httpx.ByteStream(body))
    import urllib3
    from requests.adapters import HTTPAdapter

    raw = urllib3.HTTPResponse(
        io.BytesIO(body), headers, status, reason=responses.get(status), preload_content=False
    )
    return HTTPAdapter().build_response(request, raw)
