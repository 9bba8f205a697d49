"""Middleware that validates, limits and authenticates every request before routing."""

from __future__ import annotations

import logging
import re
from functools import partial
from urllib.parse import quote

from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Match
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from syncpoint.coordinator.errors import (
    AuditUnavailable,
    ConfigurationError,
    LogUnavailable,
    one_line,
)
from syncpoint.coordinator.runtime.log_setup import (
    describe_error_type,
    emit,
    format_traceback_locations,
)

from ..errors import HTTPProblem, problem_response
from .authenticator import AuthenticatedClient, Authenticator, get_bearer_token
from .csrf import SAFE_METHODS, check_origin
from .hosts import is_allowed_host, is_ip_address, parse_host_name
from .limits import RequestBody
from .pages import render_problem_page, render_redirect_page
from .paths import (
    LRA_PATH,
    get_raw_path,
    get_root_path,
    parent_page,
    relative_root,
    safe_local_path,
    strip_root_path,
)

logger = logging.getLogger("syncpoint.server")

PROBE_PATHS = ("/healthz", "/readyz")
"""Probes address the daemon by IP and restart it on failure, so host and rate checks are skipped.
"""
SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
        "font-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; "
        "frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer, forms send `Origin: null`
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


_ORIGIN = re.compile(r"^\w+://[^/?#]*")


class AccessMiddleware:
    """Checks each request and puts `principal`, `session` and `csrf` into its state.

    A streaming response is ended as soon as the client's credentials become invalid.
    """

    def __init__(self, app: ASGIApp, authenticator: Authenticator) -> None:
        self._app = app
        self._authenticator = authenticator

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        started = False
        client: AuthenticatedClient | None = None
        body = RequestBody(scope, receive)
        scope = strip_root_path(scope, self._authenticator.config.path)

        async def guarded_send(message: Message) -> None:
            nonlocal started
            if message["type"] == "http.response.start":
                await body.discard()
                started = True
                headers = MutableHeaders(scope=message)
                for name, value in SECURITY_HEADERS.items():
                    headers.setdefault(name, value)
            elif (
                message.get("more_body")
                and client
                and not self._authenticator.is_still_valid(client)
            ):
                await send({"type": "http.response.body"})
                raise _AccessRevoked
            await send(message)

        try:
            client = await self._check_request(scope)
            body.check_sizes()
            await self._app(scope, body, guarded_send)
        except _AccessRevoked:
            pass
        except Exception as error:
            response = error_response(Request(scope), error)
            if not started:  # otherwise closing the connection signals the failure
                await response(scope, receive, guarded_send)

    async def _check_request(self, scope: Scope) -> AuthenticatedClient | None:
        authenticator = self._authenticator
        headers = Headers(scope=scope)
        state = scope.setdefault("state", {})
        state.update(principal=None, session=None, csrf="", root=authenticator.config.path)
        peer, port = scope.get("client") or ("", 0)
        address = authenticator.client_address(peer, headers)
        scope["client"] = (address, port)
        is_probe = scope["path"] in PROBE_PATHS
        host_headers = headers.getlist("host")
        is_valid_host = len(host_headers) == 1 and is_allowed_host(
            host_headers[0], authenticator.loopback, authenticator.hosts
        )
        # Prometheus scrapes each replica by its address, which DNS rebinding cannot produce.
        is_scrape = (
            authenticator.config.behind_tls_proxy
            and scope["path"] == "/metrics"
            and is_ip_address(parse_host_name(", ".join(host_headers)))
        )
        if not (is_valid_host or is_probe or is_scrape):
            raise HTTPProblem(
                421,
                "this daemon does not serve the host name "
                f"{parse_host_name(', '.join(host_headers))[:100]!r}",
                "use 127.0.0.1 or localhost, or add the name to `hosts` of the table [serve]",
            )
        # Another site cannot make a browser send a bearer token.
        if get_bearer_token(headers) is None:
            check_origin(scope["method"], headers, authenticator.authorities)
        cookies = not _is_api(scope["path"])
        client = authenticator.authenticate(headers, cookies=cookies)
        is_rate_limited = not (_is_lra(scope["path"]) and (client or authenticator.config.open_lra))
        if client is None and is_rate_limited and not is_probe:
            authenticator.check_rate_limit(f"address {address}")
            if authenticator.has_credentials(headers):
                await authenticator.catch_up()  # another replica may have just created the token
                client = authenticator.authenticate(headers, cookies=cookies)
        if client is None:
            # Only a route that requires a role calls this; the others ignore bad credentials.
            state["refuse"] = partial(
                authenticator.reject_invalid_credentials, headers, address, cookies=cookies
            )
            return None
        if is_rate_limited:
            authenticator.check_rate_limit(f"token {client.token.id}")
        state["principal"] = client.to_principal(
            f"{'dashboard' if cookies else 'API'} from {address}"
        )
        if client.session is not None:
            state.update(session=client.session, csrf=client.session.csrf)
        return client


class _AccessRevoked(Exception):
    """The client of a streaming response has logged out, or its token is no longer valid."""


def error_response(request: Request, error: Exception) -> Response:
    """Convert an exception to problem details on the API, or to an error page elsewhere.

    Unauthenticated browsers are redirected to the login page, also on htmx requests.
    """
    if isinstance(error, HTTPException) and error.status_code == 404 and _has_extra_slash(request):
        path, question, query = _path_with_query(request).partition("?")
        target = f"{relative_root(request)}{safe_local_path(path.rstrip('/'))}{question}{query}"
        return RedirectResponse(target, 307)
    problem = _as_problem(error)
    if _is_api(request.scope["path"]) or get_bearer_token(request.headers) is not None:
        return problem_response(problem)
    if problem.status == 401:
        if "hx-request" in request.headers:
            current = _ORIGIN.sub("", request.headers.get("hx-current-url", "/"))
            current = current.removeprefix(get_root_path(request))
            target = f"{relative_root(request)}/login?next={quote(current, safe='')}"
            return Response(headers={"HX-Redirect": target})
        if "text/html" in request.headers.get("accept", ""):
            if request.headers.get("sec-fetch-site") == "cross-site":
                # The user may be logged in: browsers withhold the cookie on cross-site links.
                return render_redirect_page(request, "One moment", _return_path(request))
            target = f"{relative_root(request)}/login?next={quote(_return_path(request), safe='')}"
            return RedirectResponse(target, 303)
    return render_problem_page(request, problem)


def _return_path(request: Request) -> str:
    """Return the page to return to after login: the requested URL, or the form's page."""
    return _path_with_query(request) if request.method in SAFE_METHODS else parent_page(request)


def _path_with_query(request: Request) -> str:
    path = get_raw_path(request)
    query = request.scope["query_string"].decode("latin-1")
    return f"{path}?{query}" if query else path


def _has_extra_slash(request: Request) -> bool:
    """Return whether the path would match a route without its trailing slash."""
    path = request.scope["path"]
    scope = {**request.scope, "path": path.rstrip("/") or "/"}
    return path.endswith("/") and any(
        route.matches(scope)[0] is not Match.NONE for route in request.app.routes
    )


def _as_problem(error: Exception) -> HTTPProblem:
    match error:
        case HTTPProblem():
            return error
        case HTTPException(status_code=404):
            return HTTPProblem(
                404,
                "there is nothing at this address",
                "begin at /; if a proxy shows the daemon below a path, name that as `path` of the "
                "table [serve]",
            )
        case HTTPException(status_code=405, headers=headers):
            allowed = ", ".join(sorted((headers or {}).get("Allow", "").split(", ")))
            return HTTPProblem(
                405, "this address takes other methods", f"use {allowed}", headers=headers
            )
        case HTTPException():
            return HTTPProblem(error.status_code, error.detail, headers=error.headers)
        case LogUnavailable() | AuditUnavailable():
            return HTTPProblem(503, one_line(error), "try again once that is fixed")
        case ConfigurationError():
            return HTTPProblem(500, one_line(error))
    place = format_traceback_locations(error)
    message = "a request failed: {error} at {place}"
    emit(
        logger,
        logging.ERROR,
        "request-failed",
        message,
        place=place,
        error=describe_error_type(error),
    )
    return HTTPProblem(
        500,
        "internal error in the daemon; your request is not the cause",
        "see the daemon's log",
    )


def _is_api(path: str) -> bool:
    return path.startswith("/api/") or _is_lra(path)


def _is_lra(path: str) -> bool:
    """Return whether the path is in the LRA API, whose request rate follows the services' load."""
    return f"{path}/".startswith(f"{LRA_PATH}/")
