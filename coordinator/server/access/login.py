"""The login and logout pages."""

from __future__ import annotations

import asyncio
import logging
import re

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute

from syncpoint.coordinator.runtime.logs import log_event
from syncpoint.coordinator.server.access.entrance import Entrance
from syncpoint.coordinator.server.access.forgery import form_of
from syncpoint.coordinator.server.access.pages import (
    STYLE,
    local,
    onward,
    page,
    root_of,
    style,
)
from syncpoint.coordinator.server.access.routes import route
from syncpoint.coordinator.server.access.sessions import SECONDS_MAX
from syncpoint.coordinator.server.access.tokens import Token
from syncpoint.coordinator.server.principal import Role
from syncpoint.coordinator.server.problems import Problem

logger = logging.getLogger("syncpoint.server")


def login_routes(authenticator: Entrance) -> list[BaseRoute]:
    """Return the routes for `/login`, `/logout` and their style sheet."""

    async def show_login(request: Request) -> Response:
        code = request.query_params.get("once")
        if code and request.method == "GET":  # a HEAD request must not use up the link
            try:
                token = await authenticator.use_link(code, _address(request))
            except Problem as problem:
                return _refused(request, problem, "/")
            return _enter(authenticator, request, token, "/")
        return page(request, "login.html", next=local(request.query_params.get("next")), wrong="")

    async def log_in(request: Request) -> Response:
        _refuse_unknown_path(request)
        form = await form_of(request)
        target = local(form.get("next"))
        try:
            token = await authenticator.check(form.get("token", "").strip(), _address(request))
        except Problem as problem:
            return _refused(request, problem, target)
        return _enter(authenticator, request, token, target)

    async def log_out(request: Request) -> Response:
        if session := request.scope["state"]["session"]:
            await asyncio.to_thread(authenticator.sessions.end, session)  # blocks on fsync
        response = RedirectResponse(f"{root_of(request)}/login", 303)
        response.delete_cookie(
            authenticator.cookie,
            path=authenticator.path or "/",
            secure=authenticator.secure,
            httponly=True,
            samesite="strict",
        )
        return response

    async def stylesheet(request: Request) -> Response:
        return style()

    return [
        route("/login", show_login, role=None),
        route("/login", log_in, role=None, methods=["POST"]),
        route("/logout", log_out, role=Role.READER, methods=["POST"]),
        route(STYLE, stylesheet, role=None),
    ]


def _refused(request: Request, problem: Problem, target: str) -> Response:
    """Render the login page with an error, or re-raise a problem that is not about the token."""
    if problem.status != 401:
        raise problem
    wrong = f"{problem.detail[:1].upper()}{problem.detail[1:]}."
    return page(request, "login.html", 401, next=target, wrong=wrong)


def _refuse_unknown_path(request: Request) -> None:
    """Raise `HTTPProblem` if a proxy exposes the daemon under a path that is not configured.

    All links on later pages would be broken.
    """
    referer_path = re.sub(r"^\w+://[^/]*|[?#].*", "", request.headers.get("referer", ""))
    path = referer_path.removesuffix("/login")
    if path != referer_path and path not in ("", root_of(request)):
        raise Problem(
            421,
            f"this page is served under {path}, which the daemon's links do not include",
            f'set `path = "{path}"` in the table [serve], and start the daemon again',
        )


def _enter(authenticator: Entrance, request: Request, token: Token, target: str) -> Response:
    """Start a session and set its cookie."""
    fields = {"by": token.name, "address": _address(request)}
    log_event(
        logger, logging.INFO, "logged-in", "%s has logged in from %s", *fields.values(), **fields
    )
    response = onward(request, "You are logged in", target)
    response.set_cookie(
        authenticator.cookie,
        authenticator.sessions.begin(token),
        max_age=SECONDS_MAX,
        path=authenticator.path or "/",
        secure=authenticator.secure or request.headers.get("origin", "").startswith("https:"),
        httponly=True,
        samesite="strict",
    )
    return response


def _address(request: Request) -> str:
    return "" if request.client is None else request.client.host
