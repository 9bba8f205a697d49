"""Pages for unauthenticated users and for errors, and helpers for links."""

from __future__ import annotations

from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.types import Scope

from syncpoint.coordinator.server.access.forgery import csrf_of
from syncpoint.coordinator.server.problems import Problem
from syncpoint.coordinator.texts import visible

STYLE = "/login.css"


def templates(package: str, **options: Any) -> Environment:
    """Create a Jinja environment for a package that renders invisible characters as escapes.

    `{{ text | e }}` bypasses that, for form fields whose value must round-trip.
    """

    def finalize(value: object) -> object:
        return visible(value) if type(value) is str else value

    return Environment(
        loader=PackageLoader(package),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=finalize,
        **options,
    )


_templates = templates("syncpoint.coordinator.server.access")


def page(request: Request, name: str, status: int = 200, **values: object) -> Response:
    """Render one of this package's templates, passing `csrf` for its forms."""
    root = top_from(request)
    text = _templates.get_template(name).render(
        csrf=csrf_of(request), root=root, style=f"{root}{STYLE}", **values
    )
    return HTMLResponse(text, status)


def onward(request: Request, title: str, target: str) -> Response:
    """Render a page that immediately navigates to another page of the daemon.

    An HTTP redirect would not do: browsers withhold the SameSite cookie throughout a navigation
    that started on another site.
    """
    return page(request, "onward.html", title=title, next=local(target))


def local(target: str | None) -> str:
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


def root_of(request: Request) -> str:
    """Return the path prefix under which a proxy exposes the daemon, or an empty string."""
    root: str = request.scope["state"].get("root", "")
    return root


def without_root(scope: Scope, root: str) -> Scope:
    """Remove the root path from a request, unless a proxy has already done so."""
    raw = scope["raw_path"].decode("latin-1")
    if not root or not f"{raw}/".startswith(f"{root}/"):
        return scope
    raw, path = raw.removeprefix(root) or "/", scope["path"].removeprefix(root) or "/"
    return {**scope, "raw_path": raw.encode("latin-1"), "path": path}


def top_from(request: Request) -> str:
    """Return a link prefix that also works under a root path that is not configured.

    In that case the prefix is relative to the requested page, and logging in reports which setting
    is missing.
    """
    up = "/".join([".."] * (path_of(request).count("/") - 1)) or "."
    return root_of(request) or up


def path_of(request: Request) -> str:
    """Return the undecoded request path; decoding could change the meaning of an id in it."""
    path: str = request.scope["raw_path"].decode("latin-1")
    return path


def page_above(request: Request) -> str:
    """Return the parent path: the page of an action's target, or the list for an item."""
    return local(path_of(request).rpartition("/")[0])


def problem_page(request: Request, problem: Problem) -> Response:
    """Render a problem as an HTML error page."""
    parent = page_above(request)
    response = page(request, "problem.html", problem.status, problem=problem, above=parent)
    response.headers.update(problem.headers)
    return response


def style() -> Response:
    """Return the style sheet for the login and error pages."""
    text = _templates.get_template("login.css").render()
    return Response(text, media_type="text/css", headers={"Cache-Control": "max-age=3600"})
