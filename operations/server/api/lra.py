"""The REST API for long running actions (LRAs), under `/lra-coordinator`.

Services use it to start, join and end work that spans several of them, and in which each
compensates its own part.

It is compatible with Narayana's coordinator, which MicroProfile LRA clients expect: responses are
plain text, or JSON for clients that accept nothing else.

Joining returns the participant's recovery URL. A `PUT` to it changes the participant's links, and a
`GET` shows their query strings only to the role `app` or higher. Requests from browser pages are
rejected even with `open_lra`.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.coordinator.runtime.retry_after import build_retry_headers
from syncpoint.participants.lra import protocol
from syncpoint.participants.lra.client import create_tls_context
from syncpoint.participants.lra.protocol import ActionStatus, Links, parse_links, without_query

from ...lra import rules
from ...lra.allowlist import MAX_LINK_BYTES, CallbackAllowlist
from ...lra.callbacks import CallbackClient, recovery_url
from ...lra.manager import LRAManager, parse_run_id
from ...lra.model import LongRunningAction, LRAOutcome
from ...lra.rules import LRARequestError
from ..access.authorization import get_principal, route
from ..access.hosts import parse_host_name
from ..access.limits import MAX_HEADER_BYTES
from ..access.paths import LRA_PATH
from ..access.tokens import Principal, Role
from ..audit import AuditLog

VERSION = "1.2"
"""The Narayana API version assumed for clients that do not send one."""
VERSION_WITH_202 = (2, 0)
MAX_TIME_LIMIT_MS = 30 * 365 * 86_400_000

_ANONYMOUS = Principal("anybody (open_lra)", Role.APP, "token")
_APPENDED = re.compile(
    r"(?:/(?P<operation>close|cancel|remove|renew|status))?(?:\?TimeLimit=(?P<limit>[^?&/]*))?$"
)
_FORWARDED_PROTO = re.compile(r'^[^,]*?\bproto="?(\w+)', re.IGNORECASE)


class LRACoordinatorAPI:
    """The LRA coordinator endpoints of a daemon. `manager` is None until the log is open.

    `url` is the public base URL, if it differs from the request's. With `is_open`, clients need no
    token. `callbacks` and `ca` are the `lra_` settings of `[serve]`. `proxied_hosts`
    are the host names under which a proxy exposes the daemon.
    """

    def __init__(
        self,
        audit: AuditLog,
        *,
        callbacks: Sequence[str] = (),
        url: str = "",
        is_open: bool = False,
        ca: str = "",
        proxied_hosts: Collection[str] = (),
    ) -> None:
        self.allowlist = CallbackAllowlist(callbacks)
        self.manager: LRAManager | None = None
        self.is_open = is_open
        self._audit = audit
        self._url = url
        self._proxied_hosts = proxied_hosts
        self._tls = create_tls_context(ca, option="serve.lra_ca")

    def start(self, coordinator: Coordinator) -> None:
        """Start serving requests and recovering abandoned LRAs."""
        self.manager = LRAManager(coordinator, CallbackClient(self.allowlist, self._tls))
        self.manager.start()

    async def stop(self) -> None:
        """Stop the manager before the coordinator closes. Does nothing if it was never started."""
        manager, self.manager = self.manager, None
        if manager is not None:
            await manager.stop()

    def routes(self) -> list[BaseRoute]:
        """Return the protocol's routes, with literal paths before parameterized ones."""
        action_path = f"{LRA_PATH}/{{lra:path}}"
        participant_path = f"{LRA_PATH}/recovery/{{lra:path}}/{{number:int}}"
        table: list[tuple[str, str, Callable[..., Awaitable[Response]]]] = [
            ("GET", LRA_PATH, self._list),
            ("GET", f"{LRA_PATH}/", self._list),
            ("POST", f"{LRA_PATH}/start", self._start),
            ("GET", f"{LRA_PATH}/recovery", self._recover),
            ("GET", f"{LRA_PATH}/recovery/failed", self._list_failed),
            ("GET", participant_path, self._participant),
            ("PUT", participant_path, self._move),
            ("DELETE", f"{LRA_PATH}/recovery/{{lra:path}}", self._acknowledge),
            ("GET", f"{action_path}/status", self._status),
            ("PUT", f"{action_path}/close", self._close),
            ("PUT", f"{action_path}/cancel", self._cancel),
            ("PUT", f"{action_path}/remove", self._leave),
            ("PUT", f"{action_path}/renew", self._renew),
            ("GET", action_path, self._get_action),
            ("PUT", action_path, self._put_action),
        ]
        return [
            route(
                path,
                self._wrap_endpoint(endpoint),
                role=self._required_role(method),
                methods=[method],
            )
            for method, path, endpoint in table
        ]

    def _required_role(self, method: str) -> Role | None:
        if self.is_open:
            return None
        return Role.READER if method == "GET" else Role.APP

    def _wrap_endpoint(
        self, endpoint: Callable[[LRAManager, Request], Awaitable[Response]]
    ) -> Callable[[Request], Awaitable[Response]]:
        async def handle(request: Request) -> Response:
            if self.manager is None:
                response = Response("the daemon is waiting for its decision log: try again", 503)
            else:
                try:
                    response = await endpoint(self.manager, request)
                except LRARequestError as rejection:
                    response = Response(str(rejection), rejection.status)
                except ValueError as error:
                    response = Response(one_line(error), 400)
                except TransactionError as error:
                    headers = build_retry_headers(error)
                    response = Response(f"{one_line(error)}: try again", 503, headers)
            response.headers.setdefault("Content-Type", "text/plain; charset=utf-8")
            response.headers[protocol.API_VERSION] = _version(request)
            return response

        return handle

    # Endpoints for one LRA.

    async def _start(self, manager: LRAManager, request: Request) -> Response:
        query = request.query_params
        lra = await manager.begin(
            self._base_url(request), query.get("ClientID", ""), query.get("ParentLRA", ""),
            _parse_time_limit(request),
        )  # fmt: skip
        headers = {"Location": lra.id, protocol.CONTEXT: lra.id}
        return _value_response(request, "lraId", lra.id, 201, headers)

    async def _status(self, manager: LRAManager, request: Request) -> Response:
        return _value_response(
            request, "status", (await manager.find(_parse_run_id(request))).lra.status
        )

    async def _get_action(self, manager: LRAManager, request: Request) -> Response:
        if _appended(request, "operation") == "status":
            return await self._status(manager, request)
        return _json_response(_to_json((await manager.find(_parse_run_id(request))).lra))

    async def _put_action(self, manager: LRAManager, request: Request) -> Response:
        endpoints = {
            "close": self._close,
            "cancel": self._cancel,
            "remove": self._leave,
            "renew": self._renew,
        }
        return await endpoints.get(_appended(request, "operation"), self._join)(manager, request)

    async def _close(self, manager: LRAManager, request: Request) -> Response:
        return await self._end(manager, request, LRAOutcome.CLOSE)

    async def _cancel(self, manager: LRAManager, request: Request) -> Response:
        return await self._end(manager, request, LRAOutcome.CANCEL)

    async def _end(self, manager: LRAManager, request: Request, outcome: LRAOutcome) -> Response:
        run = _parse_run_id(request)
        data = request.headers.get(protocol.DATA, "")
        links = parse_links(request.headers.get(protocol.LINKS, "")) if data else Links()
        lra = await manager.end(run, outcome, links, data)
        if lra.is_ending and lra.outcome is not outcome:
            raise LRARequestError(412, f"{lra.id} cannot {outcome}: it is {lra.status}")
        if lra.is_ending:
            status = 202 if _supports_202(request) else 200
            headers = (
                {"Location": f"{self._base_url(request)}/{run}/status"} if status == 202 else {}
            )
            return _value_response(request, "status", lra.status, status, headers)
        if lra.outcome is not outcome:
            raise LRARequestError(404, f"{lra.id} has ended already: {lra.status}")
        return _value_response(request, "status", lra.status)

    async def _renew(self, manager: LRAManager, request: Request) -> Response:
        run = _parse_run_id(request)
        limit_ms = _parse_time_limit(request, required=True)
        due_ms = manager.due_ms(limit_ms)
        await manager.change(run, lambda lra: rules.renew(lra, due_ms))
        return Response(run)

    # Endpoints for an LRA's participants.

    async def _join(self, manager: LRAManager, request: Request) -> Response:
        links = await self._parse_links(request)
        run = _parse_run_id(request)
        data = request.headers.get(protocol.DATA, "")
        due_ms = manager.due_ms(_parse_time_limit(request))
        previous_data = ""

        def join(lra: LongRunningAction) -> list[Any]:
            nonlocal previous_data
            existing = rules.find_participant(lra, links)
            previous_data = "" if existing is None else lra.participants[existing].data
            return rules.join(lra, links, data, due_ms)

        lra = await manager.change(run, join)
        number = rules.find_participant(lra, links)
        assert number is not None
        url = recovery_url(lra, number)
        headers = {protocol.RECOVERY: url, "Location": url}
        if previous_data:
            headers[protocol.DATA] = previous_data
        return _value_response(request, "recoveryUrl", url, 200, headers)

    async def _parse_links(self, request: Request) -> Links:
        """Parse links from the header or body; raise `LRARequestError` if one may not be called."""
        header = ",".join(request.headers.getlist("link"))
        links = parse_links(header.strip() or await _read_body(request))
        if any(len(url.encode()) > MAX_LINK_BYTES for url in msgspec.structs.astuple(links)):
            raise LRARequestError(
                413, f"a link may have {MAX_LINK_BYTES} bytes: put ids in it, not data"
            )
        if not (links.compensate or links.after):
            raise LRARequestError(
                400, "a participant needs a `compensate` link, or an `after` link to only listen"
            )
        for url in links.urls:
            if reason := self.allowlist.rejection_reason(url):
                raise LRARequestError(403, reason)
        return links

    async def _leave(self, manager: LRAManager, request: Request) -> Response:
        run = _parse_run_id(request)
        text = await _read_body(request)
        suffix = text.rpartition(f"/recovery/{run}/")[2]
        links = Links() if suffix.isdecimal() else parse_links(text)

        def leave(lra: LongRunningAction) -> list[Any]:
            number = int(suffix) if suffix.isdecimal() else rules.find_participant(lra, links)
            return rules.leave(lra, number)

        await manager.change(run, leave)
        return Response()

    async def _participant(self, manager: LRAManager, request: Request) -> Response:
        lra = (await manager.find(_parse_run_id(request))).lra
        links = lra.participants[_parse_participant_number(request, lra)].links
        principal = get_principal(request)
        if principal is None or not principal.may(Role.APP):
            links = Links(*map(without_query, msgspec.structs.astuple(links)))
        return Response(links.header)

    async def _move(self, manager: LRAManager, request: Request) -> Response:
        links = await self._parse_links(request)
        run = _parse_run_id(request)
        lra = await manager.change(
            run, lambda lra: rules.move(lra, _parse_participant_number(request, lra), links)
        )
        return Response(recovery_url(lra, _parse_participant_number(request, lra)))

    # Listing and recovery.

    async def _list(self, manager: LRAManager, request: Request) -> Response:
        status_filter = request.query_params.get("Status", "")
        if status_filter and status_filter not in list(ActionStatus):
            raise LRARequestError(
                400, f"{status_filter:.50} is not a status: use one of {', '.join(ActionStatus)}"
            )
        include_ended = status_filter in (ActionStatus.CLOSED, ActionStatus.CANCELLED)
        actions = manager.all(include_ended=include_ended)
        return await _list_response(
            actions, lambda lra: not status_filter or lra.status == status_filter
        )

    async def _recover(self, manager: LRAManager, request: Request) -> Response:
        await manager.scan()
        return await _list_response(
            manager.all(include_ended=False), lambda lra: lra.has_pending_callbacks
        )

    async def _list_failed(self, manager: LRAManager, request: Request) -> Response:
        return await _list_response(manager.all(include_ended=False), lambda lra: lra.has_failed)

    async def _acknowledge(self, manager: LRAManager, request: Request) -> Response:
        run = _parse_run_id(request)
        principal = get_principal(request) or _ANONYMOUS
        lra = (await manager.find(run)).lra
        rules.acknowledge(lra, principal.name)
        async with self._audit.action(principal, "forget-lra", run):
            await manager.change(run, lambda now: rules.acknowledge(now, principal.name))
        return Response(status_code=204)

    def _base_url(self, request: Request) -> str:
        """Return the API's public base URL, which is the prefix of every LRA id."""
        if self._url:
            return self._url
        root = request.scope["state"].get("root", "")
        return f"{self._scheme(request)}://{request.headers['host']}{root}{LRA_PATH}"

    def _scheme(self, request: Request) -> str:
        """Return the scheme that the client used.

        Forwarding headers need no trusted proxy here: like `Host`, they only shape the id that the
        same client receives. A proxy that sends none is assumed to terminate TLS.
        """
        headers = request.headers
        standard = _FORWARDED_PROTO.match(headers.get("forwarded", ""))
        forwarded = headers.get("x-forwarded-proto", standard[1] if standard else "")
        if (scheme := forwarded.partition(",")[0].strip().lower()) in ("http", "https"):
            return scheme
        _, own_port = request.scope.get("server") or ("", None)
        is_direct = headers["host"].endswith(f":{own_port}")
        is_proxied = parse_host_name(headers["host"]) in self._proxied_hosts and not is_direct
        return "https" if is_proxied else str(request.scope["scheme"])


def _appended(request: Request, part: str) -> str:
    """Return the `operation` or `limit` that a client appended to a nested action's id as text.

    Such an id ends in a query, so Camel's `/cancel` and `?TimeLimit=` arrive as part of it.
    """
    query = request.scope["query_string"].decode("latin-1")
    match = _APPENDED.search(query) if query.startswith("ParentLRA=") else None
    return (match[part] or "") if match else ""


async def _read_body(request: Request) -> str:
    """Read links from the body, which may be as large as a header."""
    body = await request.body()
    if len(body) > MAX_HEADER_BYTES:
        raise LRARequestError(
            413, f"the links of a participant may have {MAX_HEADER_BYTES} bytes together"
        )
    return body.decode().strip()


def _parse_run_id(request: Request) -> Any:
    return parse_run_id(str(request.path_params["lra"]))


def _parse_participant_number(request: Request, lra: LongRunningAction) -> int:
    number = int(request.path_params["number"])
    if number >= len(lra.participants) or lra.participants[number].nested:
        raise LRARequestError(404, f"no participant {number} has joined {lra.id}")
    return number


def _parse_time_limit(request: Request, *, required: bool = False) -> int:
    """Return the `TimeLimit` parameter in milliseconds; 0 means no limit."""
    text = request.query_params.get("TimeLimit", _appended(request, "limit")).strip()
    if not text and not required:
        return 0
    if not text.isdecimal() or int(text) > MAX_TIME_LIMIT_MS:
        raise LRARequestError(
            400, f"TimeLimit is {text[:50]!r}: give whole milliseconds, 0 for no limit"
        )
    return int(text)


def _version(request: Request) -> str:
    return request.headers.get(protocol.API_VERSION) or VERSION


def _supports_202(request: Request) -> bool:
    major, _, minor = _version(request).partition(".")
    is_number = major.isdecimal() and minor.isdecimal()
    return is_number and (int(major), int(minor)) >= VERSION_WITH_202


def _value_response(
    request: Request,
    name: str,
    value: str,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
) -> Response:
    """Return a value as text, or as a JSON object if the client accepts only JSON."""
    accepted = request.headers.get("accept", "")
    if "json" in accepted and "text/" not in accepted and "*/*" not in accepted:
        return Response(
            msgspec.json.encode({name: value}), status, headers, media_type="application/json"
        )
    return Response(value, status, headers, media_type="text/plain")


def _json_response(value: object) -> Response:
    return Response(msgspec.json.encode(value), media_type="application/json")


async def _list_response(
    actions: AsyncIterator[LongRunningAction], predicate: Callable[[LongRunningAction], bool]
) -> Response:
    return _json_response([_to_json(lra) async for lra in actions if predicate(lra)])


def _to_json(lra: LongRunningAction) -> dict[str, object]:
    """Convert an LRA to the JSON fields that Narayana's clients read."""
    return {
        "lraId": lra.id,
        "lraIdAsString": lra.id,
        "clientId": lra.client,
        "status": lra.status,
        "topLevel": not lra.parent,
        "recovering": lra.has_pending_callbacks,
        "startTime": id_time_ms(TransactionId(parse_run_id(lra.id))),
        "finishTime": lra.due_ms,
        "httpStatus": 204 if lra.outcome is None else 200,
    }
