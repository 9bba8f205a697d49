"""The OpenAPI document, generated from the endpoint table and its types."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import msgspec

from syncpoint.coordinator.log.base import OperatorDecision
from syncpoint.coordinator.members.base import DrainOrder
from syncpoint.coordinator.model import Verdict
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.version import RELEASE
from syncpoint.saga.core.failing import FailingOperation
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.core.timeline import EventLine, Failure, Said, StepLine, Timeline
from syncpoint.saga.core.timeline import Work as StepWork
from syncpoint.saga.journal.relatives import Relative

from ...admin.bulk import BulkItemResult, BulkResult
from ...admin.detail import BlockedSessionDetail
from ...admin.find import SearchMatch, SearchResult
from ...admin.locks import LockView, LockWaiterView
from ...admin.next_action import IncidentChoice, NextActor, NextTransactionAction
from ...admin.sagas import SagaView
from ...admin.transaction_views import BranchView, StateFilter, TransactionViewState
from ..access.tokens import Role
from ..audit import AuditEntry, AuditPage
from ..monitor.history import TimeBucket
from ..monitor.poller import ChangeEvent, TransactionChange
from ..monitor.timelines import TimelineEvent
from .endpoints import (
    ACTION_ENDPOINTS,
    QUERY_ENDPOINTS,
    ActionEndpoint,
    AuditQuery,
    EmptyQuery,
    QueryEndpoint,
)
from .saga_overview import SagaCounts, SagaOverview
from .sagas import BulkSagaRequest, SagaQuery, SendEventRequest, SkipRequest
from .schemas import (
    ActionResult,
    Alert,
    AttentionItem,
    AttentionList,
    AvailableAction,
    BranchResponse,
    CheckReportResponse,
    CheckResponse,
    LockList,
    LockResponse,
    LogStatus,
    MemberList,
    MemberResponse,
    MemberSummary,
    MemberWorkState,
    Overview,
    ParticipantSummary,
    SagaListResponse,
    SagaResponse,
    TransactionPage,
    TransactionResponse,
    TransactionSummary,
)
from .search import SearchQuery
from .transactions import ActionRequest, BulkTransactionRequest, ResolveRequest, TransactionQuery

REF_TEMPLATE = "#/components/schemas/{name}"
_REFERENCED_NAME = re.compile(r'(?<="#/components/schemas/)[^"]+')


class ProblemDetails(msgspec.Struct, frozen=True):
    """RFC 9457: what went wrong, and in `next_step` what to do about it."""

    type: str
    title: str
    status: int
    detail: str = ""
    next_step: str = ""


PUBLISHED_NAMES: dict[type[Any], str] = {
    NextActor: "Actor",
    Alert: "Alert",
    ActionRequest: "Ask",
    BulkTransactionRequest: "AskMany",
    BulkSagaRequest: "AskManySagas",
    ResolveRequest: "AskResolve",
    SendEventRequest: "AskSend",
    SkipRequest: "AskSkip",
    AuditPage: "AuditPage",
    BranchResponse: "Branch",
    BranchView: "BranchView",
    BulkResult: "Bulk",
    TransactionChange: "Change",
    CheckResponse: "Checked",
    IncidentChoice: "Choice",
    ActionResult: "Done",
    DrainOrder: "DrainOrder",
    AuditEntry: "Entry",
    EventLine: "EventLine",
    Failure: "Failure",
    FailingOperation: "FailingOperation",
    SagaCounts: "SagaCounts",
    SagaOverview: "SagaOverview",
    Finding: "Finding",
    Level: "Level",
    TransactionSummary: "Listed",
    LockView: "LockView",
    LockList: "Locks",
    LogStatus: "LogStatus",
    MemberSummary: "Member",
    MemberList: "Members",
    TimelineEvent: "Moment",
    AttentionItem: "Need",
    AttentionList: "Needs",
    ChangeEvent: "News",
    NextTransactionAction: "Next",
    EmptyQuery: "Nothing",
    LockResponse: "OneLock",
    MemberResponse: "OneMember",
    AvailableAction: "Option",
    Overview: "Overview",
    ParticipantSummary: "Participant",
    BulkItemResult: "Planned",
    ProblemDetails: "ProblemDetails",
    Relative: "Relative",
    Role: "Role",
    SagaResponse: "Saga",
    SagaView: "SagaView",
    SagaListResponse: "Sagas",
    Said: "Said",
    SearchMatch: "SearchMatch",
    SearchQuery: "SearchQuery",
    SearchResult: "SearchResult",
    CheckReportResponse: "Settings",
    BlockedSessionDetail: "ShownWaiter",
    TimeBucket: "Span",
    StepLine: "StepLine",
    Timeline: "Timeline",
    TransactionResponse: "Transaction",
    TransactionPage: "Transactions",
    Verdict: "Verdict",
    LockWaiterView: "Waiting",
    TransactionQuery: "Wanted",
    AuditQuery: "WantedAudit",
    SagaQuery: "WantedSagas",
    StateFilter: "Which",
    OperatorDecision: "Word",
    TransactionViewState: "coordinator.operating.picture.State",
    MemberWorkState: "coordinator.server.answers.Work",
    SagaState: "saga.model.State",
    StepWork: "saga.timeline.Work",
}
"""The schema name of each type. Generated clients use these names, so they must not change."""


@cache
def build_openapi_document(prefix: str) -> dict[str, Any]:
    """Return the OpenAPI document for the API under `prefix`."""
    schemas = _schemas()[1]
    paths: dict[str, dict[str, Any]] = {}
    for query_endpoint in QUERY_ENDPOINTS:
        paths.setdefault(_path(prefix, query_endpoint.path), {})["get"] = _query_operation(
            query_endpoint
        )
    for action in ACTION_ENDPOINTS:
        paths.setdefault(_path(prefix, action.path), {})["post"] = _action_operation(action)
    paths[f"{prefix}/events"] = {"get": _EVENTS}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Syncpoint",
            "version": RELEASE,
            "description": "Transactions, sagas and members, and the actions on them.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{"token": []}],
    }


def _path(prefix: str, path: str) -> str:
    return prefix + path.replace(":path}", "}")


@cache
def _schemas() -> tuple[dict[type[Any], dict[str, Any]], dict[str, Any]]:
    """Return the reference to each type's schema, and the schemas by their published names."""
    endpoints: list[QueryEndpoint | ActionEndpoint] = [*QUERY_ENDPOINTS, *ACTION_ENDPOINTS]
    types: list[type[Any]] = [*PUBLISHED_NAMES]
    types += [endpoint.response_type for endpoint in endpoints]
    types += [endpoint.request_type for endpoint in endpoints]
    generated, components = msgspec.json.schema_components(types, ref_template=REF_TEMPLATE)
    for action in ACTION_ENDPOINTS:
        for key in action.filters:
            fields = components[action.request_type.__name__]["properties"]
            fields[key] = _optional_schema(fields[key])
    published: dict[str, str] = {}
    for cls, reference in zip(types, generated, strict=True):
        if name := PUBLISHED_NAMES.get(cls):
            generated_name = reference["$ref"].rpartition("/")[2]
            published[generated_name] = name
            components[generated_name]["title"] = name.rpartition(".")[2]
    renamed = {published.get(key, key): schema for key, schema in components.items()}
    text = msgspec.json.encode([generated, renamed], order="deterministic").decode()
    text = _REFERENCED_NAME.sub(lambda match: published.get(match[0], match[0]), text)
    references, schemas = msgspec.json.decode(text)
    return dict(zip(types, references, strict=True)), schemas


def _optional_schema(field: dict[str, Any]) -> dict[str, Any]:
    """Make null the default of a filter. Generated clients send defaults, and "" is rejected."""
    value = {key: each for key, each in _non_null_schema(field).items() if key != "default"}
    return {"anyOf": [value, {"type": "null"}], "default": None}


def _operation(endpoint: QueryEndpoint | ActionEndpoint) -> dict[str, Any]:
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"{(\w+)", endpoint.path)
    ]
    content = {"application/json": {"schema": _schemas()[0][endpoint.response_type]}}
    return {
        "operationId": endpoint.name,
        "summary": endpoint.summary,
        "description": f"Needs the role `{endpoint.role}`.",
        "parameters": parameters,
        "responses": {
            "200": {"description": endpoint.summary, "content": content},
            "default": _PROBLEM,
        },
    }


def _query_operation(query_endpoint: QueryEndpoint) -> dict[str, Any]:
    operation = _operation(query_endpoint)
    references, schemas = _schemas()
    request_schema = schemas[references[query_endpoint.request_type]["$ref"].rpartition("/")[2]]
    for name, field in request_schema.get("properties", {}).items():
        required = {"required": True} if name in request_schema.get("required", ()) else {}
        operation["parameters"].append(
            {"name": name, "in": "query", **required, "schema": _non_null_schema(field)}
        )
    return operation


def _non_null_schema(field: dict[str, Any]) -> dict[str, Any]:
    """Remove the null alternative from a query parameter's schema; a URL cannot express null."""
    choices: list[dict[str, Any]] = field.get("anyOf", [field])
    return next(choice for choice in choices if choice.get("type") != "null")


def _action_operation(action: ActionEndpoint) -> dict[str, Any]:
    body = {"application/json": {"schema": _schemas()[0][action.request_type]}}
    return {**_operation(action), "requestBody": {"required": True, "content": body}}


_PROBLEM = {
    "description": "The problem, and the next step",
    "content": {"application/problem+json": {"schema": _schemas()[0][ProblemDetails]}},
}
_EVENTS = {
    "operationId": "events",
    "summary": "Changes, as server-sent events named `changed`; their data is a `News`",
    "description": "Needs the role `reader`. The first event gives the present state.",
    "responses": {
        "200": {
            "description": "Open until disconnected",
            "content": {"text/event-stream": {}},
        },
        "default": _PROBLEM,
    },
}
