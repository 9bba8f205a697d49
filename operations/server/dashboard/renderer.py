"""Render API responses as dashboard pages that work without JavaScript.

With JavaScript, htmx reloads a page when the event stream reports a change and updates only the
parts that differ.
"""

from __future__ import annotations

import json
import secrets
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

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.passwords import SecretMasker
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import (
    format_age,
    format_clock,
    format_duration,
    format_moment,
    format_span,
)
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.core.status import ACTIVITIES
from syncpoint.saga.journal.listing import PARKED

from ...admin.bulk import BulkResult
from ...admin.saga_labels import apply_labels, label_step
from ...admin.saga_outbox import describe_row
from ...admin.saga_summary import find_last_failure, name_operation
from ...admin.saga_values import format_arguments, format_indented, format_inline, parse_step_result
from ...admin.transaction_views import TransactionViewState
from ..access.authorization import mount, require_principal
from ..access.csrf import get_csrf_token
from ..access.pages import create_template_environment
from ..access.paths import get_raw_path, get_root_path, parent_page
from ..access.tokens import Role
from ..api.attention import list_attention_items
from ..api.consumers import get_consumer_page
from ..api.dead_letter_actions import DeadLetterResult
from ..api.endpoints import ACTION_ENDPOINTS, ActionEndpoint, APIContext
from ..api.overview import build_overview
from ..api.schemas import ActionResult, Overview
from ..audit_rows import build_rows
from ..errors import HTTPProblem
from ..monitor.sources import DECISION_LOG
from .branches import describe_branch
from .buttons import label_confirmation
from .charts import HEIGHT, WIDTH, build_charts
from .next_steps import list_problems, recommend_action
from .saga_chart import build_saga_chart
from .submissions import CONFIRMATION_FIELD

STATIC_DIR = Path(__file__).parent / "static"
MAX_VALUE_LENGTH = 400
CONTENT_DELIMITER = b"<!--content-->"
"""Precedes the content of a page, in `page.html`."""
BACK = "back"
"""The query parameter of a link to an action's target, which may be gone when it is followed."""


class Dashboard:
    """Renderer for the dashboard's Jinja templates."""

    def __init__(self, context: APIContext) -> None:
        self._context = context
        self._templates = create_template_environment(
            "syncpoint._operations.server.dashboard", trim_blocks=True, lstrip_blocks=True
        )
        self._templates.filters |= {
            "clock": format_clock,
            "moment": format_moment,
            "span": format_span,
            "inline": format_inline,
            "indented": format_indented,
            "call": format_arguments,
            "ago": format_relative_time,
            "exact": format_timestamp,
            "offset": format_offset,
            "age": format_age,
            "seconds": format_duration,
            "value": format_value,
            "words": lambda value: value if isinstance(value, str) else format_value(value),
            "typed_result": format_typed_result,
            "line": one_line,
            "branch_state": describe_branch,
            "labelled": apply_labels,
            "step_label": label_step,
            "outbox_row": describe_row,
            "audit_rows": build_rows,
            "segment": lambda text: quote(text, safe=""),
        }
        self._templates.globals |= {
            "now_ms": now_ms,
            "decision_log": DECISION_LOG,
            "format_command": format_command,
            "label_saga": lambda saga: context.poller.latest.services.label_saga(saga),
            "find_last_failure": find_last_failure,
            "name_operation": name_operation,
            "list_groups": lambda: list_attention_items(context.poller.latest, limit=0).groups,
            "list_problems": list_problems,
            "recommend_action": recommend_action,
            "saga_chart": build_saga_chart,
            "charts": build_charts,
            "chart_size": {"width": WIDTH, "height": HEIGHT},
            "style_sheets": list_style_sheets(),
            "states": list(TransactionViewState),
            "saga_activities": ACTIVITIES,
            "saga_states": [PARKED, *SagaState],
        }

    def static_route(self) -> BaseRoute:
        """Return the route for style sheets and scripts, which need no authentication."""
        return mount("/static", StaticFiles(directory=STATIC_DIR), role=None)

    def render_query(self, request: Request, name: str, result: object, query: object) -> Response:
        """Render the page `name` for a query and its result."""
        return self._render(request, f"{name}.html", found=result, asked=query)

    def render_unavailable(self, request: Request, summary: str, problem: HTTPProblem) -> Response:
        """Render the usual layout for a query whose source has failed. It reloads like any page."""
        values = {"summary": summary, "problem": problem}
        response = self._render(request, "unavailable.html", found=None, **values)
        response.status_code = problem.status
        response.headers.update(problem.headers)
        return response

    def render_action(
        self,
        request: Request,
        endpoint: ActionEndpoint,
        done: ActionResult | BulkResult,
        form: Mapping[str, str],
    ) -> Response:
        """Render an action's result, or its dry-run preview with a confirmation form."""
        fields = {**form, "dry_run": "false"}
        page_path = parent_page(request)
        back = _link_back(page_path)
        query: dict[str, str] = {}
        if done.version:
            fields["version"] = done.version
        if done.dry_run:
            fields[CONFIRMATION_FIELD] = secrets.token_urlsafe()
        if isinstance(done, DeadLetterResult):
            back = _link_back(done.page)
        if isinstance(done, BulkResult):
            query = {name: form[name] for name in form if name in endpoint.filters}
            back = f"{page_path}?{urlencode(query)}" if query else page_path
        values = {"act": endpoint, "done": done, "fields": fields, "place": page_path, "back": back}
        if isinstance(done, DeadLetterResult):
            return self._render(request, "dead_letter_acted.html", found=done, **values)
        button = label_confirmation(endpoint, request.path_params.get("target", ""), form, done)
        return self._render(
            request, "acted.html", found=done, filters=query, button=button, **values
        )

    def render_rejection(
        self,
        request: Request,
        endpoint: ActionEndpoint,
        problem: HTTPProblem,
        form: Mapping[str, str],
    ) -> Response:
        """Render why an action failed, with a form that still holds what was typed."""
        back = parent_page(request)
        if endpoint.response_type is DeadLetterResult and "name" in form:
            back = get_consumer_page(form["name"])
        values = {"act": endpoint, "problem": problem, "fields": form, "back": _link_back(back)}
        response = self._render(request, "action_rejected.html", found=None, **values)
        response.status_code = problem.status
        response.headers.update(problem.headers)
        return response

    def render_opening(self, request: Request, endpoint: ActionEndpoint) -> bytes:
        """Render an action's page up to its content, while the result is not yet known."""
        page = self._render(request, "page.html", found=None, live=False, act=endpoint)
        return bytes(page.body).partition(CONTENT_DELIMITER)[0]

    def render_progress(self, phase: str, done: int, total: int | None) -> bytes:
        """Render a progress bar, which the style sheet hides once anything follows it."""
        count = f"{done:,} of {total:,}" if total else f"{done:,}"
        bar = f'<progress value="{done}" max="{total}">' if total else "<progress>"
        return f'<label class="bulk-progress">{phase}: {count} {bar}</progress></label>'.encode()

    def _render(self, request: Request, name: str, **values: Any) -> Response:
        principal = require_principal(request)
        context = self._context
        path = get_raw_path(request)
        status = values["found"]
        if not isinstance(status, Overview):
            status = build_overview(
                context.coordinator, context.poller, context.health.unready_reason
            )
        roles = {action.path.replace(":path", ""): action.role for action in ACTION_ENDPOINTS}
        allowed = {path for path, role in roles.items() if principal.may(role)}
        root = get_root_path(request)

        def here(**changed: object) -> str:
            """Return the URL of the current page with changed query parameters."""
            query = {**request.query_params, **changed}
            text = urlencode({key: value for key, value in query.items() if value != ""})
            return f"{root}{path}{'?' if text else ''}{text}"

        text = self._templates.get_template(name).render(
            csrf=get_csrf_token(request),
            principal=principal,
            is_operator=principal.may(Role.OPERATOR),
            allowed=allowed,
            roles=roles,
            here=here,
            root=root,
            path=path,
            status=status,
            failed={source.name: source for source in status.sources if source.problem},
            can_leave=principal.auth_method == "session",
            **values,
        )
        return HTMLResponse(text)


def _link_back(page: str) -> str:
    return f"{page}{'&' if '?' in page else '?'}{BACK}"


def list_style_sheets() -> list[str]:
    """Return the file names of all style sheets, the general ones first."""
    general = ["base.css", "pages.css"]
    return general + sorted({path.name for path in STATIC_DIR.glob("*.css")} - set(general))


def format_relative_time(at_ms: int) -> Markup:
    """Format a timestamp as relative time, with the exact time as a tooltip."""
    seconds = (now_ms() - at_ms) / 1000
    label = f"{format_age(seconds)} ago" if seconds >= 0 else f"in {format_age(-seconds)}"
    return Markup('<time title="{}">{}</time>').format(format_timestamp(at_ms), label)


def format_timestamp(at_ms: int) -> str:
    """Format a timestamp in UTC with millisecond precision."""
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03} UTC"


def format_offset(seconds: float) -> str:
    """Format a signed time difference."""
    sign = "-" if seconds < 0 else "+"
    magnitude = abs(seconds)
    text = format_duration(magnitude) if magnitude < 120 else format_age(magnitude)
    return f"{sign}{text}"


def format_typed_result(text: str) -> str:
    """Format the valid JSON that an operator typed as a step's result, with secrets masked."""
    value = msgspec.json.decode(parse_step_result(text or "null"))
    return format_value(SecretMasker().mask_value(value))


def format_value(value: object) -> str:
    """Format a step's argument or result as truncated JSON."""
    text = json.dumps(msgspec.to_builtins(value), ensure_ascii=False)
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[: MAX_VALUE_LENGTH - 1]}…"
