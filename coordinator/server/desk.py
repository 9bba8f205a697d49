"""The table of query and action endpoints, shared by the API and the dashboard.

Each entry produces an API route under `/api/v1`, a dashboard page and an operation in the OpenAPI
document, which keeps the three consistent.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.server import answers
from syncpoint.coordinator.server.acting import (
    ActionRequest,
    BulkTransactionRequest,
    ResolveRequest,
    TransactionActions,
)
from syncpoint.coordinator.server.acting_on_members import send_drain_order
from syncpoint.coordinator.server.acting_on_sagas import (
    BulkSagaRequest,
    SendEventRequest,
    SkipRequest,
    intervene,
    plan_bulk_intervention,
    send_event,
)
from syncpoint.coordinator.server.audit import AuditLog, AuditPage
from syncpoint.coordinator.server.health import HealthMonitor
from syncpoint.coordinator.server.locks import free_lock, list_locks, show_lock
from syncpoint.coordinator.server.many import BulkTarget
from syncpoint.coordinator.server.members import list_members, show_member
from syncpoint.coordinator.server.needs import list_attention_items
from syncpoint.coordinator.server.overview import build_overview
from syncpoint.coordinator.server.principal import Role
from syncpoint.coordinator.server.reading import (
    TransactionQuery,
    list_finished,
    list_transactions,
    show_transaction,
)
from syncpoint.coordinator.server.sagas import SagaQuery, list_sagas, show_saga
from syncpoint.coordinator.server.settings import CheckCache
from syncpoint.coordinator.server.watcher import ClusterPoller

MAX_AUDIT_PAGE_SIZE = 500


class APIContext:
    """The per-daemon objects that endpoint handlers need."""

    def __init__(self, coordinator: Coordinator, health: HealthMonitor, audit: AuditLog) -> None:
        self.coordinator = coordinator
        self.health = health
        self.audit = audit
        self.poller = ClusterPoller(coordinator)
        self.checks = CheckCache(coordinator, self.poller)
        self.actions = TransactionActions(coordinator, self.poller)


class EmptyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A query without parameters."""


class AuditQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Query for up to `limit` audit entries; `older` is the cursor from the previous page."""

    older: int | None = None
    limit: int = 50


class QueryEndpoint(msgspec.Struct, frozen=True):
    """A read-only endpoint.

    `name` is its template name and operation id, and `tells` its summary. The handler receives the
    `target` path parameter.
    """

    path: str
    name: str
    tells: str
    request_type: type[msgspec.Struct]
    response_type: type[msgspec.Struct]
    handler: Callable[[APIContext, str, Any], Awaitable[Any]]
    role: Role = Role.READER


class ActionEndpoint(msgspec.Struct, frozen=True):
    """An endpoint that changes state. It requires `role` and is audited before it takes effect.

    If the response type is `BulkResult`, the handler only returns the targets and does not act on
    them.
    """

    path: str
    name: str
    tells: str
    request_type: type[msgspec.Struct]
    response_type: type[msgspec.Struct]
    handler: Callable[[APIContext, str, Any, str], Awaitable[Any]]
    role: Role


async def _overview(context: APIContext, target: str, request: EmptyQuery) -> answers.Overview:
    return build_overview(context.coordinator, context.poller, context.health.obstacle)


async def _transactions(
    context: APIContext, target: str, request: TransactionQuery
) -> answers.TransactionPage:
    if request.state is not None and request.state.selects_finished:
        return await list_finished(context.coordinator, context.poller.latest, request)
    return list_transactions(context.poller.latest, request)


async def _transaction(
    context: APIContext, target: str, request: EmptyQuery
) -> answers.TransactionResponse:
    return await show_transaction(context.coordinator, context.poller, target)


async def _participants(
    context: APIContext, target: str, request: EmptyQuery
) -> answers.CheckReportResponse:
    return await context.checks.get_report()


async def _locks(context: APIContext, target: str, request: EmptyQuery) -> answers.LockList:
    return await list_locks(context.coordinator)


async def _lock(context: APIContext, target: str, request: EmptyQuery) -> answers.LockResponse:
    return await show_lock(context.coordinator, target)


async def _members(context: APIContext, target: str, request: EmptyQuery) -> answers.MemberList:
    return answers.MemberList(list_members(context.coordinator, context.poller.latest))


async def _member(context: APIContext, target: str, request: EmptyQuery) -> answers.MemberResponse:
    return await show_member(context.coordinator, context.poller.latest, target)


async def _attention_items(
    context: APIContext, target: str, request: EmptyQuery
) -> answers.AttentionList:
    return list_attention_items(context.poller.latest)


async def _sagas(context: APIContext, target: str, request: SagaQuery) -> answers.SagaListResponse:
    return await list_sagas(context.coordinator, request)


async def _saga_detail(
    context: APIContext, target: str, request: EmptyQuery
) -> answers.SagaResponse:
    return await show_saga(context.coordinator, target)


async def _audit(context: APIContext, target: str, request: AuditQuery) -> AuditPage:
    limit = min(max(request.limit, 1), MAX_AUDIT_PAGE_SIZE)
    return await context.audit.page(request.older, limit)


QUERY_ENDPOINTS = (
    QueryEndpoint("/overview", "overview", "The state of the cluster", EmptyQuery, answers.Overview, _overview),
    QueryEndpoint("/transactions", "transactions", "Transactions, including recently finished ones",
         TransactionQuery, answers.TransactionPage, _transactions),
    QueryEndpoint("/transactions/{target}", "transaction", "One transaction, with its branches",
         EmptyQuery, answers.TransactionResponse, _transaction),
    QueryEndpoint("/needs", "needs", "Items that need attention", EmptyQuery, answers.AttentionList, _attention_items),
    QueryEndpoint("/sagas", "sagas", "Running, compensating and parked sagas",
         SagaQuery, answers.SagaListResponse, _sagas),
    QueryEndpoint("/sagas/{target:path}", "saga", "One saga, with all of its steps",
         EmptyQuery, answers.SagaResponse, _saga_detail),
    QueryEndpoint("/participants", "participants", ("Findings about the settings of participants "
    "and log"),
         EmptyQuery, answers.CheckReportResponse, _participants),
    QueryEndpoint("/members", "members", "Live coordinators", EmptyQuery, answers.MemberList, _members),
    QueryEndpoint("/members/{target}", "member", "One coordinator, and its transactions",
         EmptyQuery, answers.MemberResponse, _member),
    QueryEndpoint("/locks", "locks", "Locks that are held", EmptyQuery, answers.LockList, _locks),
    QueryEndpoint("/locks/{target:path}", "lock", "One lock and its waiters",
         EmptyQuery, answers.LockResponse, _lock),
    QueryEndpoint("/audit", "audit", "Every action, with its author, time and reason",
         AuditQuery, AuditPage, _audit),
)  # fmt: skip


def _bulk_handler(
    action: str,
) -> Callable[[APIContext, str, BulkTransactionRequest, str], Awaitable[list[BulkTarget]]]:
    async def act(
        context: APIContext, target: str, request: BulkTransactionRequest, by: str
    ) -> list[BulkTarget]:
        return context.actions.plan_bulk(action, request, by)

    return act


async def _retry(
    context: APIContext, target: str, request: ActionRequest, by: str
) -> answers.ActionResult:
    return await context.actions.retry(target, request)


async def _resolve(
    context: APIContext, target: str, request: ResolveRequest, by: str
) -> answers.ActionResult:
    return await context.actions.resolve(target, request, by)


async def _forget(
    context: APIContext, target: str, request: ActionRequest, by: str
) -> answers.ActionResult:
    return await context.actions.forget(target, request, by)


def _saga_handler(
    verb: str,
) -> Callable[[APIContext, str, ActionRequest, str], Awaitable[answers.ActionResult]]:
    async def act(
        context: APIContext, target: str, request: ActionRequest, by: str
    ) -> answers.ActionResult:
        return await intervene(context.coordinator, target, verb, request, by)

    return act


async def _send(
    context: APIContext, target: str, request: SendEventRequest, by: str
) -> answers.ActionResult:
    return await send_event(context.coordinator, target, request, by)


def _bulk_saga_handler(
    verb: str,
) -> Callable[[APIContext, str, BulkSagaRequest, str], Awaitable[list[BulkTarget]]]:
    async def act(
        context: APIContext, target: str, request: BulkSagaRequest, by: str
    ) -> list[BulkTarget]:
        return await plan_bulk_intervention(context.coordinator, verb, request, by)

    return act


async def _free_lock(
    context: APIContext, target: str, request: ActionRequest, by: str
) -> answers.ActionResult:
    return await free_lock(context.coordinator, target, request)


def _drain_handler(
    *, drains: bool
) -> Callable[[APIContext, str, ActionRequest, str], Awaitable[answers.ActionResult]]:
    async def act(
        context: APIContext, target: str, request: ActionRequest, by: str
    ) -> answers.ActionResult:
        done = await send_drain_order(context.coordinator, target, request, by, drains=drains)
        context.poller.wake()
        return done

    return act


ACTION_ENDPOINTS = (
    ActionEndpoint("/transactions/retry", "retry-many", "Retry all matching transactions",
        BulkTransactionRequest, answers.BulkResult, _bulk_handler("retry"), Role.OPERATOR),
    ActionEndpoint("/transactions/abort", "abort-many", "Propose abort for all matching transactions",
        BulkTransactionRequest, answers.BulkResult, _bulk_handler("abort"), Role.RESOLVER),
    ActionEndpoint("/transactions/forget", "forget-many", "Acknowledge all matching transactions",
        BulkTransactionRequest, answers.BulkResult, _bulk_handler("forget"), Role.RESOLVER),
    ActionEndpoint("/transactions/{target}/retry", "retry", "Retry a transaction",
        ActionRequest, answers.ActionResult, _retry, Role.OPERATOR),
    ActionEndpoint("/transactions/{target}/resolve", "resolve", "Abort, or resolve a quarantined branch",
        ResolveRequest, answers.ActionResult, _resolve, Role.RESOLVER),
    ActionEndpoint("/transactions/{target}/forget", "forget", "Acknowledge a heuristic outcome",
        ActionRequest, answers.ActionResult, _forget, Role.RESOLVER),
    ActionEndpoint("/sagas/resume", "resume-sagas", "Resume all matching sagas",
        BulkSagaRequest, answers.BulkResult, _bulk_saga_handler("resume"), Role.OPERATOR),
    ActionEndpoint("/sagas/cancel", "cancel-sagas", "Cancel all matching sagas",
        BulkSagaRequest, answers.BulkResult, _bulk_saga_handler("cancel"), Role.RESOLVER),
    ActionEndpoint("/sagas/compensate", "compensate-sagas", "Compensate all matching sagas",
        BulkSagaRequest, answers.BulkResult, _bulk_saga_handler("compensate"), Role.RESOLVER),
    ActionEndpoint("/sagas/{target:path}/resume", "resume-saga", "Resume a parked saga",
        ActionRequest, answers.ActionResult, _saga_handler("resume"), Role.OPERATOR),
    ActionEndpoint("/sagas/{target:path}/cancel", "cancel-saga", "Cancel a saga",
        ActionRequest, answers.ActionResult, _saga_handler("cancel"), Role.RESOLVER),
    ActionEndpoint("/sagas/{target:path}/compensate", "compensate-saga", "Compensate a parked saga",
        ActionRequest, answers.ActionResult, _saga_handler("compensate"), Role.RESOLVER),
    ActionEndpoint("/sagas/{target:path}/skip", "skip-saga", "Skip one compensation",
        SkipRequest, answers.ActionResult, _saga_handler("skip"), Role.RESOLVER),
    ActionEndpoint("/sagas/{target:path}/send", "send-event", "Send an event to a saga",
        SendEventRequest, answers.ActionResult, _send, Role.APP),
    ActionEndpoint("/locks/{target:path}/free", "free-lock", "Forcibly release a lock",
        ActionRequest, answers.ActionResult, _free_lock, Role.RESOLVER),
    ActionEndpoint("/members/{target}/drain", "drain-member", "Drain a member",
        ActionRequest, answers.ActionResult, _drain_handler(drains=True), Role.OPERATOR),
    ActionEndpoint("/members/{target}/resume", "resume-member", "Resume a drained member",
        ActionRequest, answers.ActionResult, _drain_handler(drains=False), Role.OPERATOR),
)  # fmt: skip
