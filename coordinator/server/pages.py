"""Render API responses as dashboard pages that work without JavaScript.

With JavaScript, htmx reloads a page when the event stream reports a change and updates only the
parts that differ.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import BaseRoute
from starlette.staticfiles import StaticFiles

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.operating.picture import State, shown_age
from syncpoint.coordinator.operating.sagas import PARKED
from syncpoint.coordinator.server.access.forgery import csrf_of
from syncpoint.coordinator.server.access.pages import page_above, path_of, root_of, templates
from syncpoint.coordinator.server.access.routes import mount, principal_of
from syncpoint.coordinator.server.acting import Ask
from syncpoint.coordinator.server.answers import Bulk, Done, Overview
from syncpoint.coordinator.server.charts import HEIGHT, WIDTH, charts, minutes, shown_seconds
from syncpoint.coordinator.server.desk import ACTS, Act, Desk
from syncpoint.coordinator.server.overview import overview
from syncpoint.saga.model import State as SagaState

STATIC = Path(__file__).parent / "static"
VALUE_CHARACTERS_MAX = 400


class Pages:
    """Renderer for the dashboard's Jinja templates."""

    def __init__(self, context: Desk) -> None:
        self._desk = context
        self._templates = templates(
            "syncpoint.coordinator.server", trim_blocks=True, lstrip_blocks=True
        )
        self._templates.filters |= {
            "ago": ago,
            "exact": exact,
            "offset": offset,
            "age": shown_age,
            "seconds": shown_seconds,
            "value": shown_value,
            "words": lambda value: value if isinstance(value, str) else shown_value(value),
            "line": one_line,
            "segment": lambda text: quote(text, safe=""),
        }
        self._templates.globals |= {
            "charts": charts,
            "minutes": minutes,
            "chart_size": {"width": WIDTH, "height": HEIGHT},
            "states": list(State),
            "saga_states": [PARKED, *SagaState],
        }

    def files(self) -> BaseRoute:
        """Return the route for style sheets and scripts, which need no authentication."""
        return mount("/static", StaticFiles(directory=STATIC), role=None)

    def show(self, request: Request, name: str, result: object, query: object) -> Response:
        """Render the page `name` for a query and its result."""
        return self._render(request, f"{name}.html", found=result, asked=query)

    def acted(
        self, request: Request, endpoint: Act, done: Done | Bulk, form: Mapping[str, str]
    ) -> Response:
        """Render an action's result, or its dry-run preview with a confirmation form."""
        fields = {**form, "dry_run": "false"}
        page_path = back = page_above(request)
        if isinstance(done, Bulk):
            fields["version"] = done.version
            query = {name: form[name] for name in form if name not in Ask.__struct_fields__}
            back = f"{page_path}?{urlencode(query)}" if query else page_path
        values = {"act": endpoint, "done": done, "fields": fields, "place": page_path, "back": back}
        return self._render(request, "acted.html", found=done, **values)

    def _render(self, request: Request, name: str, **values: Any) -> Response:
        principal, context, path = principal_of(request), self._desk, path_of(request)
        status = values["found"]
        if not isinstance(status, Overview):
            status = overview(context.coordinator, context.watcher, context.health.obstacle)
        paths = {endpoint.path: endpoint.role for endpoint in ACTS}
        allowed = {path.replace(":path", "") for path, role in paths.items() if principal.may(role)}
        root = root_of(request)

        def here(**changed: object) -> str:
            """Return the URL of the current page with changed query parameters."""
            query = {**request.query_params, **changed}
            text = urlencode({key: value for key, value in query.items() if value != ""})
            return f"{root}{path}{'?' if text else ''}{text}"

        text = self._templates.get_template(name).render(
            csrf=csrf_of(request),
            principal=principal,
            allowed=allowed,
            here=here,
            root=root,
            path=path,
            status=status,
            can_leave=principal.way == "session",
            **values,
        )
        return HTMLResponse(text)


def ago(at_ms: int) -> Markup:
    """Format a timestamp as relative time, with the exact time as a tooltip."""
    seconds = (now_ms() - at_ms) / 1000
    label = f"{shown_age(seconds)} ago" if seconds >= 0 else f"in {shown_age(-seconds)}"
    return Markup('<time title="{}">{}</time>').format(exact(at_ms), label)


def exact(at_ms: int) -> str:
    """Format a timestamp in UTC with millisecond precision."""
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03} UTC"


def offset(seconds: float) -> str:
    """Format a signed time difference."""
    sign = "-" if seconds < 0 else "+"
    return f"{sign}{shown_seconds(abs(seconds)) if abs(seconds) < 120 else shown_age(abs(seconds))}"


def shown_value(value: object) -> str:
    """Format a step's argument or result as truncated JSON."""
    text = json.dumps(msgspec.to_builtins(value), ensure_ascii=False)
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[: VALUE_CHARACTERS_MAX - 1]}…"
