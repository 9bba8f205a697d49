"""`stand_in`: answer a coordinator's calls to HTTP services with scripted responses.

The HTTP libraries are optional, so the function imports them when it is called.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Literal
from urllib.parse import unquote, urlsplit

import msgspec

from ..coordinator import Coordinator
from ..errors import ConfigurationError

STAND_IN_PARTICIPANT = "stand_in()"
"""The participant that the branches of a stand-in name in the log."""

_Result = tuple[int, Mapping[str, str], bytes] | BaseException


@contextmanager
def stand_in(coordinator: Coordinator) -> Iterator[StandIn]:
    """Answer the requests to all URLs of a coordinator's `Services`, without a network.

    It covers existing httpx and requests clients that use the participant's transport or adapter,
    in any thread. Requests to other URLs are sent as usual. The block is a plain `with` in
    asynchronous tests too.

    The responses pass through the real middleware, and each call counts as having used a database.
    So a status of 400 or above aborts the transaction, unless it is a declared refusal. GET, HEAD,
    OPTIONS and TRACE count as reads. A stand-in has no tables or row locks, so it reveals no
    conflict between calls. Calls that `crash_at` interrupts keep the outcome `"prepared"`.

    Args:
        coordinator: The calling service's coordinator. It need not be open yet.

    Yields:
        The stand-in, which has no responses yet.

    Raises:
        ConfigurationError: The coordinator has no `Services` participant.
        AssertionError: A request had no response. It is raised by the request, and again at the end
            of the block, in case the application has caught it.
    """
    from syncpoint.participants.http.participant import Services
    from syncpoint.participants.http.scripted import ScriptedServices
    from syncpoint.participants.http.substitutes import SUBSTITUTES

    participants = coordinator.participants if isinstance(coordinator, Coordinator) else ()
    listed = [each for each in participants if isinstance(each, Services)]
    if not listed:
        raise ConfigurationError(
            f"stand_in() got {coordinator!r}: give a Coordinator that has a Services participant"
        )
    script = _CallScript()
    with ExitStack() as stack:
        for services in listed:
            if services in SUBSTITUTES:
                stack.callback(SUBSTITUTES.__setitem__, services, SUBSTITUTES[services])
            else:
                stack.callback(SUBSTITUTES.pop, services)
            SUBSTITUTES[services] = ScriptedServices(
                coordinator, services, script, STAND_IN_PARTICIPANT
            )
        try:
            yield StandIn(script)
        except Exception as error:
            for problem in script.problems:
                if problem not in str(error):
                    error.add_note(problem)
            raise
    if script.problems:
        raise AssertionError("\n".join(script.problems))


class StandIn:
    """The called services within the block of `stand_in`.

    Several responses or errors for one method and URL are used in order, and the last one repeats.

    Args:
        script: The responses and calls of the block.
    """

    def __init__(self, script: _CallScript) -> None:
        self._script = script

    @property
    def calls(self) -> list[ServiceCall]:
        """The calls so far, in order, including those that got an error."""
        return list(self._script.calls)

    def respond(
        self,
        method: str,
        url: str,
        status: int = 200,
        *,
        json: Any = None,
        body: bytes | str = b"",
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Add a response.

        Args:
            method: The request's method, such as `"POST"`.
            url: The request's URL without its query, or only its path to match at any service.
            status: The response's status.
            json: A value to send as JSON.
            body: The body, if there is no `json`.
            headers: The response's headers.

        Raises:
            ConfigurationError: `url` is invalid, or both `json` and `body` were given.
        """
        fields = {name.title(): value for name, value in (headers or {}).items()}
        if json is not None:
            if body:
                raise ConfigurationError("respond() got both json and body: give only one")
            body = msgspec.json.encode(json)
            fields.setdefault("Content-Type", "application/json")
        content = body.encode() if isinstance(body, str) else body
        self._script.add(method, url, (status, fields, content))

    def fail(self, method: str, url: str, error: Exception) -> None:
        """Add a network error, which the client raises instead of returning a response.

        Args:
            method: The request's method.
            url: As for `respond`.
            error: An exception of the client's library, such as `httpx.ReadTimeout("too slow")`.
                Unless it is a failure to connect, the service has done its work, and the response
                is lost. That work commits only if the request is outside a transaction.

        Raises:
            ConfigurationError: `url` is invalid, or `error` is not an instance of an exception.
        """
        given: object = error
        if not isinstance(given, Exception):
            raise ConfigurationError(
                f"fail() got {given!r}: give an exception, such as httpx.ReadTimeout('too slow')"
            )
        self._script.add(method, url, error)


@dataclasses.dataclass
class ServiceCall:
    """A request that a stand-in has received.

    Attributes:
        method: The method.
        url: The whole URL, with its query.
        body: The request's body.
        outcome: What became of the call's work. It is `"prepared"` while the caller's transaction
            is undecided, as within `rolled_back`, and then `"committed"` or `"rolled back"`.
    """

    method: str
    url: str
    body: bytes
    outcome: Literal["prepared", "committed", "rolled back"]

    @property
    def path(self) -> str:
        """The URL's path."""
        return unquote(urlsplit(self.url).path) or "/"

    def json(self) -> Any:
        """Parse the body as JSON.

        Returns:
            The parsed value.

        Raises:
            ValueError: The body is not JSON.
        """
        return msgspec.json.decode(self.body)


class _CallScript:
    """The `Script` of one block, which the application's threads share."""

    def __init__(self) -> None:
        self.calls: list[ServiceCall] = []
        self.problems: list[str] = []
        self._results: dict[str, list[_Result]] = {}
        self._repeated: set[str] = set()
        """The routes whose only result has been used, so that a new one replaces it."""
        self._lock = threading.Lock()

    def add(self, method: str, url: str, result: _Result) -> None:
        if "?" in url or not url.startswith(("/", "http://", "https://")):
            raise ConfigurationError(
                f"the stand-in got the URL {url!r}: give one without a query, such as "
                "'http://stock:8000/reservations' or '/reservations'"
            )
        with_origin, without_origin = _list_routes(method, url)
        route = without_origin if url.startswith("/") else with_origin
        with self._lock:
            if route in self._repeated:
                self._repeated.remove(route)
                del self._results[route]
            self._results.setdefault(route, []).append(result)

    def require(self, method: str, url: str) -> None:
        self._find_route(method, url)

    def take(self, method: str, url: str, body: bytes) -> tuple[ServiceCall, _Result]:
        call = ServiceCall(method, url, body, "prepared")
        with self._lock:
            route = self._find_route(method, url)
            results = self._results[route]
            self.calls.append(call)
            if len(results) > 1:
                return call, results.pop(0)
            self._repeated.add(route)
            return call, results[0]

    def _find_route(self, method: str, url: str) -> str:
        routes = _list_routes(method, url)
        for route in routes:
            if route in self._results:
                return route
        problem = (
            f"the stand-in has no response to {routes[0]}: add one with respond(). It has "
            f"responses to: {', '.join(self._results) or 'nothing'}"
        )
        if problem not in self.problems:
            self.problems.append(problem)
        raise AssertionError(problem)


def _list_routes(method: str, url: str) -> tuple[str, str]:
    """Return the keys that match a request: with its origin, and with only its path."""
    from syncpoint.participants.http.remote_service import Address

    origin, path = Address.parse(url)
    return f"{method.upper()} {origin}{path}", f"{method.upper()} {path}"
