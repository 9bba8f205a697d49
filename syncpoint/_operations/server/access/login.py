"""The login and logout pages."""

from __future__ import annotations

import asyncio
import logging
import re

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute

from syncpoint.coordinator.runtime.log_setup import log_event

from ..errors import HTTPProblem
from .authenticator import Authenticator
from .csrf import read_form
from .pages import (
    STYLESHEET_PATH,
    get_root_path,
    render_page,
    render_redirect_page,
    render_stylesheet,
    route,
    safe_local_path,
)
from .tokens import MAX_SESSION_SECONDS, AccessToken, Role

logger = logging.getLogger("syncpoint.server")


def login_routes(authenticator: Authenticator) -> list[BaseRoute]:
    """Return the routes for `/login`, `/logout` and their style sheet."""

    async def show_login(request: Request) -> Response:
        code = request.query_params.get("once")
        if code and request.method == "GET":  # a HEAD request must not use up the link
            try:
                token = await authenticator.redeem_login_link(code, _client_address(request))
            except HTTPProblem as problem:
                return _render_login_error(request, problem, "/")
            return _start_session(authenticator, request, token, "/")
        return render_page(
            request, "login.html", next=safe_local_path(request.query_params.get("next")), wrong=""
        )

    async def log_in(request: Request) -> Response:
        _check_root_path(request)
        form = await read_form(request)
        target = safe_local_path(form.get("next"))
        text = form.get("token", "").strip()
        if authenticator.state_dir.tokens.find(text) is None:
            await authenticator.catch_up()  # another replica may have just created it
        try:
            token = await authenticator.verify_token(text, _client_address(request))
        except HTTPProblem as problem:
            return _render_login_error(request, problem, target)
        return _start_session(authenticator, request, token, target)

    async def log_out(request: Request) -> Response:
        if session := request.scope["state"]["session"]:
            await asyncio.to_thread(authenticator.sessions.revoke, session)  # blocks on fsync
            await authenticator.catch_up()
        response = RedirectResponse(f"{get_root_path(request)}/login", 303)
        response.delete_cookie(
            authenticator.cookie_name,
            path=authenticator.path or "/",
            secure=authenticator.secure,
            httponly=True,
            samesite="strict",
        )
        return response

    async def stylesheet(request: Request) -> Response:
        return render_stylesheet()

    return [
        route("/login", show_login, role=None),
        route("/login", log_in, role=None, methods=["POST"]),
        route("/logout", log_out, role=Role.READER, methods=["POST"]),
        route(STYLESHEET_PATH, stylesheet, role=None),
    ]


def _render_login_error(request: Request, problem: HTTPProblem, target: str) -> Response:
    """Render the login page with an error, or re-raise a problem that is not about the token."""
    if problem.status != 401:
        raise problem
    wrong = f"{problem.detail[:1].upper()}{problem.detail[1:]}."
    return render_page(request, "login.html", 401, next=target, wrong=wrong)


def _check_root_path(request: Request) -> None:
    """Raise `HTTPProblem` if a proxy exposes the daemon under a path that is not configured.

    All links on later pages would be broken.
    """
    referer_path = re.sub(r"^\w+://[^/]*|[?#].*", "", request.headers.get("referer", ""))
    path = referer_path.removesuffix("/login")
    if path != referer_path and path not in ("", get_root_path(request)):
        raise HTTPProblem(
            421,
            f"this page is served under {path}, which the daemon's links do not include",
            f'set `path = "{path}"` in the table [serve], and start the daemon again',
        )


def _start_session(
    authenticator: Authenticator, request: Request, token: AccessToken, target: str
) -> Response:
    """Start a session and set its cookie."""
    fields = {"by": token.name, "address": _client_address(request)}
    log_event(
        logger, logging.INFO, "logged-in", "%s has logged in from %s", *fields.values(), **fields
    )
    response = render_redirect_page(request, "You are logged in", target)
    response.set_cookie(
        authenticator.cookie_name,
        authenticator.sessions.create(token),
        max_age=MAX_SESSION_SECONDS,
        path=authenticator.path or "/",
        secure=authenticator.secure or request.headers.get("origin", "").startswith("https:"),
        httponly=True,
        samesite="strict",
    )
    return response


def _client_address(request: Request) -> str:
    return "" if request.client is None else request.client.host
