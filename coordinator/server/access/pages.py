"""Pages for unauthenticated users and for errors, and helpers for links."""

from __future__ import annotations

from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.types import Scope

from ...sanitize import escape_text
from ..errors import HTTPProblem
from .csrf import get_csrf_token

STYLESHEET_PATH = "/login.css"


def create_template_environment(package: str, **options: Any) -> Environment:
    """Create a Jinja environment for a package that renders invisible characters as escapes.

    `{{ text | e }}` bypasses that, for form fields whose value must round-trip.
    """

    def finalize(value: object) -> object:
        return escape_text(value) if type(value) is str else value

    return Environment(
        loader=PackageLoader(package),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=finalize,
        **options,
    )


_templates = create_template_environment("syncpoint.coordinator.server.access")


def render_page(request: Request, name: str, status: int = 200, **values: object) -> Response:
    """Render one of this package's templates, passing `csrf` for its forms."""
    root = relative_root(request)
    text = _templates.get_template(name).render(
        csrf=get_csrf_token(request), root=root, style=f"{root}{STYLESHEET_PATH}", **values
    )
    return HTMLResponse(text, status)


def render_redirect_page(request: Request, title: str, target: str) -> Response:
    """Render a page that immediately navigates to another page of the daemon.

    An HTTP redirect would not do: browsers withhold the SameSite cookie throughout a navigation
    that started on another site.
    """
    return render_page(request, "onward.html", title=title, next=safe_local_path(target))


def safe_local_path(target: str | None) -> str:
    """Return `target` if it is a local path other than the login page, and "/" otherwise."""
    if (
        target
        and target.startswith("/")
        and target[1:2] not in ("/", "\\")
        and target.isprintable()
        and target.partition("?")[0] != "/login"
    ):
        return target
    return "/"


def get_root_path(request: Request) -> str:
    """Return the path prefix under which a proxy exposes the daemon, or an empty string."""
    root: str = request.scope["state"].get("root", "")
    return root


def strip_root_path(scope: Scope, root: str) -> Scope:
    """Remove the root path from a request, unless a proxy has already done so."""
    raw = scope["raw_path"].decode("latin-1")
    if not root or not f"{raw}/".startswith(f"{root}/"):
        return scope
    raw, path = raw.removeprefix(root) or "/", scope["path"].removeprefix(root) or "/"
    return {**scope, "raw_path": raw.encode("latin-1"), "path": path}


def relative_root(request: Request) -> str:
    """Return a link prefix that also works under a root path that is not configured.

    In that case the prefix is relative to the requested page, and logging in reports which setting
    is missing.
    """
    up = "/".join([".."] * (get_raw_path(request).count("/") - 1)) or "."
    return get_root_path(request) or up


def get_raw_path(request: Request) -> str:
    """Return the undecoded request path; decoding could change the meaning of an id in it."""
    path: str = request.scope["raw_path"].decode("latin-1")
    return path


def parent_page(request: Request) -> str:
    """Return the parent path: the page of an action's target, or the list for an item."""
    return safe_local_path(get_raw_path(request).rpartition("/")[0])


def render_problem_page(request: Request, problem: HTTPProblem) -> Response:
    """Render a problem as an HTML error page."""
    parent = parent_page(request)
    response = render_page(request, "problem.html", problem.status, problem=problem, above=parent)
    response.headers.update(problem.headers)
    return response


def render_stylesheet() -> Response:
    """Return the style sheet for the login and error pages."""
    text = _templates.get_template("login.css").render()
    return Response(text, media_type="text/css", headers={"Cache-Control": "max-age=3600"})
