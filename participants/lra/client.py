"""Requests from a service to its LRA coordinators.

Generators yield the requests and receive the responses, so that asynchronous and synchronous code
share one implementation.

All participants of a process share one pool of HTTP connections.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import re
import ssl
import threading
import time
from collections.abc import AsyncGenerator, Generator, Mapping, Sequence
from functools import cache

import httpx
import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError

from .context import Action, ActionRefused
from .protocol import RECOVERY, ActionStatus, Links

TIMEOUT_SECONDS = 30.0

# No connection limit: a close holds its connection until the callbacks have been verified, and
# those need connections too. Idle connections expire before servers usually close them.
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=20, keepalive_expiry=2.0)


RETRY_DELAYS = (0.1, 0.2, 0.5, 1.0, 2.0, 4.0)
"""Seconds between attempts, during which another daemon may take over from a dead one."""

STATUSES = {
    "close": (ActionStatus.CLOSING, ActionStatus.CLOSED, ActionStatus.FAILED_TO_CLOSE),
    "cancel": (ActionStatus.CANCELLING, ActionStatus.CANCELLED, ActionStatus.FAILED_TO_CANCEL),
}
"""The statuses that follow each request to end an action."""

_RETRYABLE_STATUSES = (502, 503, 504)
_ID = re.compile(r"(?P<base>https?://\S+)/(?!(?:recovery|start)$)(?P<uid>\w[\w.~-]*)", re.ASCII)
_DAEMON_UID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_DAEMON_RECOVERY_URL = re.compile(rf"(?P<base>.+)/recovery/(?P<uid>{_DAEMON_UID.pattern})/\d+")
type RequestSteps[T] = Generator[httpx.Request, httpx.Response, T]


class LRAClient:
    """Client for the configured coordinators. It sends no request to any other URL.

    Methods that return `RequestSteps` do no I/O: pass the generator to `run` or `run_blocking`.
    These raise `ActionRefused` if the coordinator rejects a request or does not respond.
    """

    def __init__(self, url: str, token: str, others: Mapping[str, str], ca: str) -> None:
        self.url = _check_url("coordinator", url)
        self._tokens = {
            _check_url("a key of other_coordinators", other): other_token
            for other, other_token in others.items()
        } | {self.url: token}
        uses_tls = any(base.startswith("https://") for base in self._tokens)
        self._tls = get_tls_context(ca, uses_tls=uses_tls)

    def begin(self, name: str, seconds: float, parent: Action | None) -> RequestSteps[Action]:
        """Start an action, nested in `parent` if one is given."""
        query = {"ClientID": name, "TimeLimit": str(int(seconds * 1000))}
        if parent is not None:
            query["ParentLRA"] = parent.id
        response = yield self._request("POST", self.url, "start", params=query)
        if response.status_code != 201:
            raise _response_error(response, f"could not start an action at {self.url}")
        return Action(response.headers["location"], parent.id if parent else "")

    def check_origin(self, action: str) -> RequestSteps[None]:
        """Reject an id that no configured coordinator issued.

        An id starts with the address that its initiator used, which may be another name of this
        service's coordinator. The coordinator must then confirm the id.
        """
        if _split_id(action)[0] in self._tokens:
            return
        if _strip_query((yield from self.fetch_id(action))) != _strip_query(action):
            raise ActionRefused(
                403,
                f"{action:.200} is not an action of this service's coordinator: to accept it, add "
                "its coordinator to `other_coordinators` of the participant",
            )

    def fetch_id(self, action: str) -> RequestSteps[str]:
        """Return the id as the coordinator issued it, or "" if the coordinator does not know it."""
        description = yield from self.describe(action)
        return description.id if description else ""

    def describe(self, action: str) -> RequestSteps[ActionDescription | None]:
        """Return the coordinator's description of an action, or None if it has none."""
        response = yield self._request("GET", *self._locate(action), headers={"Accept": "*/*"})
        if response.status_code in (404, 405, 410, 501):  # `GET /ID` is optional
            return None
        if response.status_code != 200:
            raise _response_error(response, f"{action} could not be looked up")
        try:
            return msgspec.json.decode(response.content, type=ActionDescription)
        except msgspec.DecodeError:
            return None

    def join(self, action: Action, links: Links, seconds: float) -> RequestSteps[Action]:
        """Join an action, and return it with the id that its callbacks will carry."""
        query = {"TimeLimit": str(int(seconds * 1000))}
        response = yield self._request(
            "PUT", *self._locate(action.id), params=query, headers={"Link": links.header}
        )
        if response.status_code == 404:
            raise ActionRefused(410, f"{action.id} has ended or does not exist")
        if response.status_code != 200:
            raise _response_error(response, f"{action.id} cannot be joined")
        # A daemon accepts several spellings of an id, but a compensation finds its work by one.
        issued = _DAEMON_RECOVERY_URL.fullmatch(response.headers.get(RECOVERY, ""))
        if issued is None:
            return action
        nesting = action.id.removeprefix(_strip_query(action.id))
        return Action(f"{issued['base']}/{issued['uid']}{nesting}", action.parent)

    def end(self, action: str, verb: str) -> RequestSteps[str]:
        """Close or cancel an action and return its status. Raise if it has the opposite outcome."""
        base, uid = self._locate(action)
        response = yield self._request("PUT", base, f"{uid}/{verb}")
        if response.status_code == 404:
            raise ActionRefused(410, f"it cannot {verb}: {response.text or action}")
        status = _read_status(response)
        if response.status_code not in (200, 202, 412):  # Narayana answers a repeat with 412
            raise _response_error(response, f"{action} could not {verb}")
        if status not in tuple(ActionStatus):
            status = yield from self.status(action)
        if status not in STATUSES[verb]:
            raise ActionRefused(412, f"{action} cannot {verb}: it is {status}")
        return status

    def status(self, action: str) -> RequestSteps[str]:
        """Return the status of an action."""
        base, uid = self._locate(action)
        response = yield self._request("GET", base, f"{uid}/status")
        if response.status_code != 200:
            raise _response_error(response, f"{action} is not known")
        return _read_status(response)

    def _locate(self, action: str) -> tuple[str, str]:
        """Return the configured coordinator to ask about an action, and the action's name there."""
        base, uid = _split_id(action)
        return base if base in self._tokens else self.url, uid

    def _request(
        self,
        method: str,
        base: str,
        path: str,
        *,
        params: dict[str, str] | None = None,
        headers: dict[str, str] | None = None,
    ) -> httpx.Request:
        headers = {"Accept": "text/plain", **(headers or {})}
        if token := self._tokens[base]:
            headers["Authorization"] = f"Bearer {token}"
        return httpx.Request(method, f"{base}/{path}", params=params, headers=headers)

    async def run[T](self, steps: RequestSteps[T], delays: Sequence[float] = RETRY_DELAYS) -> T:
        """Send the requests of `steps` on the running event loop, retrying after each delay."""
        try:
            request = next(steps)
            while True:
                request = steps.send(await self._send(request, delays))
        except StopIteration as end:
            result: T = end.value
            return result

    def run_blocking[T](self, steps: RequestSteps[T], delays: Sequence[float] = RETRY_DELAYS) -> T:
        """Send the requests of `steps` in the calling thread, retrying after each delay."""
        try:
            request = next(steps)
            while True:
                request = steps.send(self._send_blocking(request, delays))
        except StopIteration as end:
            result: T = end.value
            return result

    async def _send(self, request: httpx.Request, delays: Sequence[float]) -> httpx.Response:
        client = await get_pool(self._tls).get_client()
        for delay in (*delays, None):
            try:
                response = await client.send(request)
                if delay is None or response.status_code not in _RETRYABLE_STATUSES:
                    return response
            except httpx.HTTPError as error:
                if delay is None or not _is_retryable(request, error):
                    raise _transport_error(request, error) from error
            await asyncio.sleep(delay)
        raise AssertionError

    def _send_blocking(self, request: httpx.Request, delays: Sequence[float]) -> httpx.Response:
        client = get_pool(self._tls).get_blocking_client()
        for delay in (*delays, None):
            try:
                response = client.send(request)
                if delay is None or response.status_code not in _RETRYABLE_STATUSES:
                    return response
            except httpx.HTTPError as error:
                if delay is None or not _is_retryable(request, error):
                    raise _transport_error(request, error) from error
            time.sleep(delay)
        raise AssertionError


class ActionDescription(msgspec.Struct):
    """The part of the response to `GET /ID` that the client reads."""

    id: str = msgspec.field(name="lraId")
    is_top_level: bool = msgspec.field(name="topLevel", default=False)


class HTTPClientPool:
    """One client for all threads, closed at exit, and one per event loop, closed with the loop."""

    def __init__(self, tls: ssl.SSLContext, pid: int) -> None:
        self._tls = tls
        self._pid = pid
        self._lock = threading.Lock()
        self._blocking: httpx.Client | None = None
        self._by_loop: dict[
            asyncio.AbstractEventLoop, tuple[httpx.AsyncClient, AsyncGenerator[None]]
        ] = {}

    def get_blocking_client(self) -> httpx.Client:
        """Return the client for synchronous code."""
        with self._lock:
            if self._blocking is None:
                self._blocking = httpx.Client(
                    timeout=TIMEOUT_SECONDS, limits=_LIMITS, verify=self._tls, trust_env=False
                )
                atexit.register(self._close_at_exit, self._blocking)
            return self._blocking

    async def get_client(self) -> httpx.AsyncClient:
        """Return the client of the running event loop."""
        loop = asyncio.get_running_loop()
        if entry := self._by_loop.get(loop):
            return entry[0]
        for other in list(self._by_loop):
            if other.is_closed():  # without `shutdown_asyncgens`
                self._by_loop.pop(other, None)
        client = httpx.AsyncClient(
            timeout=TIMEOUT_SECONDS, limits=_LIMITS, verify=self._tls, trust_env=False
        )
        closer = self._close_with_loop(loop, client)
        self._by_loop[loop] = (client, closer)
        await anext(closer)
        return client

    async def _close_with_loop(
        self, loop: asyncio.AbstractEventLoop, client: httpx.AsyncClient
    ) -> AsyncGenerator[None]:
        """Wait for `loop.shutdown_asyncgens`, the only shutdown hook that asyncio offers."""
        try:
            yield
        finally:
            if os.getpid() == self._pid:
                self._by_loop.pop(loop, None)
                await client.aclose()

    def _close_at_exit(self, client: httpx.Client) -> None:
        if os.getpid() == self._pid:
            client.close()


def get_pool(tls: ssl.SSLContext) -> HTTPClientPool:
    """Return this process's pool. A forked child neither uses nor closes its parent's."""
    key = (tls, os.getpid())
    return _pools.get(key) or _pools.setdefault(key, HTTPClientPool(*key))


_pools: dict[tuple[ssl.SSLContext, int], HTTPClientPool] = {}


def create_tls_context(ca: str = "", *, option: str = "ca") -> ssl.SSLContext:
    """Create a context that trusts the system store, certifi's roots and the PEM file `ca`.

    Args:
        ca: Path of a file with additional certificate authorities, or empty.
        option: Name of the setting that `ca` came from, for the error message.

    Raises:
        ConfigurationError: `ca` cannot be read or contains no certificate.
    """
    context = httpx.create_ssl_context(trust_env=False)  # slim images have no system store
    context.load_default_certs()
    if ca:
        try:
            context.load_verify_locations(ca)
        except OSError as error:
            raise ConfigurationError(
                f"{option} {ca} cannot be loaded ({error.strerror}): give a PEM file with the "
                "certificates of your certificate authorities"
            ) from error
    return context


def get_tls_context(ca: str, *, uses_tls: bool) -> ssl.SSLContext:
    """Return a shared context that trusts the system store, certifi's roots and the file `ca`.

    Raises:
        ConfigurationError: `ca` cannot be read or contains no certificate.
    """
    if not (uses_tls or ca):
        return _create_empty_context()
    return _create_context(ca, os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))


@cache
def _create_empty_context() -> ssl.SSLContext:
    """Create a context that trusts nothing, so that plain HTTP loads no certificates."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@cache
def _create_context(ca: str, *cache_key: str | None) -> ssl.SSLContext:
    return create_tls_context(ca)


def is_daemon_id(action: str) -> bool:
    """Return whether the last segment of an LRA id contains a UUID, as a daemon's ids do."""
    return bool(_DAEMON_UID.search(_split_id(action)[1]))


def _check_url(option: str, url: str) -> str:
    if not url.startswith(("http://", "https://")):
        raise ConfigurationError(
            f"{option} is {url!r}: give its URL, such as 'http://127.0.0.1:7979/lra-coordinator'"
        )
    return url.rstrip("/")


def _strip_query(action: str) -> str:
    return action.partition("?")[0]


def _split_id(action: str) -> tuple[str, str]:
    """Split an id into its coordinator's URL and its last segment, which is safe in a path."""
    match = _ID.fullmatch(_strip_query(action.strip()))
    if match is None:
        raise ActionRefused(400, f"{action!r:.200} is not the URL of a long running action")
    return match["base"], match["uid"]


def _read_status(response: httpx.Response) -> str:
    return response.text.strip().strip('"')


def _is_certificate_error(error: httpx.HTTPError) -> bool:
    """Return whether the server's TLS certificate failed verification."""
    return "CERTIFICATE_VERIFY_FAILED" in str(error)


def _is_retryable(request: httpx.Request, error: httpx.HTTPError) -> bool:
    """Return whether a retry is safe and can help. Only starting an action is not idempotent."""
    is_safe = request.method != "POST" or isinstance(
        error, httpx.ConnectError | httpx.ConnectTimeout
    )
    return is_safe and not _is_certificate_error(error)


def _response_error(response: httpx.Response, summary: str) -> ActionRefused:
    status = response.status_code if response.status_code in (410, 412) else 503
    hint = ": give a token of its daemon" if response.status_code == 401 else ""
    return ActionRefused(status, f"{summary}: {response.status_code} {response.text:.300}{hint}")


def _transport_error(request: httpx.Request, error: httpx.HTTPError) -> TransactionError:
    url = request.url.copy_with(query=None)
    message = (
        f"the coordinator did not respond to {request.method} {url}: {type(error).__name__} {error}"
    )
    hint = ": for a private certificate authority, set `ca`" if _is_certificate_error(error) else ""
    return ActionRefused(503, message.strip() + hint)
