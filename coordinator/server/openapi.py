"""The OpenAPI document, generated from the endpoint table and its types."""

from __future__ import annotations

import re
from functools import cache
from importlib.metadata import version
from typing import Any

import msgspec

from syncpoint.coordinator.log.base import Word
from syncpoint.coordinator.members.base import DrainOrder
from syncpoint.coordinator.model import Verdict
from syncpoint.coordinator.operating.examining import ShownWaiter
from syncpoint.coordinator.operating.finished import Which
from syncpoint.coordinator.operating.locks import LockView, Waiting
from syncpoint.coordinator.operating.next_step import Actor, Choice, Next
from syncpoint.coordinator.operating.picture import BranchView, State
from syncpoint.coordinator.operating.sagas import SagaView
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.server.acting import Ask, AskMany, AskResolve
from syncpoint.coordinator.server.acting_on_sagas import AskManySagas, AskSend, AskSkip
from syncpoint.coordinator.server.answers import (
    Alert,
    Branch,
    Bulk,
    Change,
    Checked,
    Done,
    Listed,
    Locks,
    LogStatus,
    Member,
    Members,
    Need,
    Needs,
    News,
    OneLock,
    OneMember,
    Option,
    Overview,
    Participant,
    Planned,
    Saga,
    Sagas,
    Settings,
    Transaction,
    Transactions,
    Work,
)
from syncpoint.coordinator.server.audit import AuditPage, Entry
from syncpoint.coordinator.server.chronicle import Moment
from syncpoint.coordinator.server.desk import ACTS, READS, Act, Nothing, Read, WantedAudit
from syncpoint.coordinator.server.history import Span
from syncpoint.coordinator.server.principal import Role
from syncpoint.coordinator.server.reading import Wanted
from syncpoint.coordinator.server.sagas import WantedSagas
from syncpoint.saga.family import Relative
from syncpoint.saga.model import State as SagaState
from syncpoint.saga.timeline import EventLine, Failure, Said, StepLine, Timeline
from syncpoint.saga.timeline import Work as StepWork

REFERENCES = "#/components/schemas/{name}"
_REFERENCED_NAME = re.compile(r'(?<="#/components/schemas/)[^"]+')


class ProblemDetails(msgspec.Struct, frozen=True):
    """RFC 9457: what went wrong, and in `next_step` what to do about it."""

    type: str
    title: str
    status: int
    detail: str = ""
    next_step: str = ""


PUBLISHED_NAMES: dict[type[Any], str] = {
    Actor: "Actor",
    Alert: "Alert",
    Ask: "Ask",
    AskMany: "AskMany",
    AskManySagas: "AskManySagas",
    AskResolve: "AskResolve",
    AskSend: "AskSend",
    AskSkip: "AskSkip",
    AuditPage: "AuditPage",
    Branch: "Branch",
    BranchView: "BranchView",
    Bulk: "Bulk",
    Change: "Change",
    Checked: "Checked",
    Choice: "Choice",
    Done: "Done",
    DrainOrder: "DrainOrder",
    Entry: "Entry",
    EventLine: "EventLine",
    Failure: "Failure",
    Finding: "Finding",
    Level: "Level",
    Listed: "Listed",
    LockView: "LockView",
    Locks: "Locks",
    LogStatus: "LogStatus",
    Member: "Member",
    Members: "Members",
    Moment: "Moment",
    Need: "Need",
    Needs: "Needs",
    News: "News",
    Next: "Next",
    Nothing: "Nothing",
    OneLock: "OneLock",
    OneMember: "OneMember",
    Option: "Option",
    Overview: "Overview",
    Participant: "Participant",
    Planned: "Planned",
    ProblemDetails: "ProblemDetails",
    Relative: "Relative",
    Role: "Role",
    Saga: "Saga",
    SagaView: "SagaView",
    Sagas: "Sagas",
    Said: "Said",
    Settings: "Settings",
    ShownWaiter: "ShownWaiter",
    Span: "Span",
    StepLine: "StepLine",
    Timeline: "Timeline",
    Transaction: "Transaction",
    Transactions: "Transactions",
    Verdict: "Verdict",
    Waiting: "Waiting",
    Wanted: "Wanted",
    WantedAudit: "WantedAudit",
    WantedSagas: "WantedSagas",
    Which: "Which",
    Word: "Word",
    State: "coordinator.operating.picture.State",
    Work: "coordinator.server.answers.Work",
    SagaState: "saga.model.State",
    StepWork: "saga.timeline.Work",
}
"""The schema name of each type. Generated clients use these names, so they must not change."""


@cache
def document(prefix: str) -> dict[str, Any]:
    """Return the OpenAPI document for the API under `prefix`."""
    schemas = _schemas()[1]
    paths: dict[str, dict[str, Any]] = {}
    for query_endpoint in READS:
        paths.setdefault(_path(prefix, query_endpoint.path), {})["get"] = _reading(query_endpoint)
    for action in ACTS:
        paths.setdefault(_path(prefix, action.path), {})["post"] = _acting(action)
    paths[f"{prefix}/events"] = {"get": _EVENTS}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Syncpoint",
            "version": version("syncpoint"),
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
    endpoints: list[Read | Act] = [*READS, *ACTS]
    types: list[type[Any]] = [*PUBLISHED_NAMES]
    types += [endpoint.answers for endpoint in endpoints]
    types += [endpoint.asks for endpoint in endpoints]
    generated, components = msgspec.json.schema_components(types, ref_template=REFERENCES)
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


def _operation(endpoint: Read | Act) -> dict[str, Any]:
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"{(\w+)", endpoint.path)
    ]
    content = {"application/json": {"schema": _schemas()[0][endpoint.answers]}}
    return {
        "operationId": endpoint.name,
        "summary": endpoint.tells,
        "description": f"Needs the role `{endpoint.role}`.",
        "parameters": parameters,
        "responses": {
            "200": {"description": endpoint.tells, "content": content},
            "default": _PROBLEM,
        },
    }


def _reading(query_endpoint: Read) -> dict[str, Any]:
    operation = _operation(query_endpoint)
    references, schemas = _schemas()
    request_schema = schemas[references[query_endpoint.asks]["$ref"].rpartition("/")[2]]
    for name, field in request_schema.get("properties", {}).items():
        operation["parameters"].append({"name": name, "in": "query", "schema": _plain(field)})
    return operation


def _plain(field: dict[str, Any]) -> dict[str, Any]:
    """Remove the null alternative from a query parameter's schema; a URL cannot express null."""
    choices: list[dict[str, Any]] = field.get("anyOf", [field])
    return next(choice for choice in choices if choice.get("type") != "null")


def _acting(action: Act) -> dict[str, Any]:
    body = {"application/json": {"schema": _schemas()[0][action.asks]}}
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
