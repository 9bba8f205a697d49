"""The table of query and action endpoints, shared by the API and the dashboard.

Each entry produces an API route under `/api/v1`, a dashboard page and an operation in the OpenAPI
document, which keeps the three consistent.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Annotated, Any

import msgspec

from syncpoint.coordinator.coordinator import Coordinator

from ...admin.audited_letters import remove_key
from ...admin.bulk import BulkResult, BulkTarget, SearchGap
from ...admin.find import SearchResult
from ...admin.roles import BULK_SAGA_RULES, CONSUMER_RULES, SAGA_RULES, SCHEDULE_RULES, Role
from ...admin.starts import SCHEDULE_ACTIONS, list_schedule_views
from ..audit import AuditLog, AuditPage
from ..errors import HTTPProblem
from ..health import HealthMonitor
from ..monitor.poller import ClusterPoller
from ..monitor.sources import Source, SourceKind, list_sources
from ..shared_audit import DaemonAuditLog
from . import schemas, starts
from .attention import list_attention_items
from .checks import CheckCache
from .consumers import ConsumerList, ConsumerQuery, list_consumers
from .dead_letter_actions import DeadLetterRequest, DeadLetterResult, act_on_dead_letters
from .dead_letters import DeadLetterQuery, DeadLetterResponse, show_dead_letter
from .locks import free_lock, list_locks, show_lock
from .members import list_members, send_drain_order, show_member
from .overview import build_overview, list_participants
from .saga_outbox import discard_rows, explain_missing_saga
from .sagas import (
    BulkSagaRequest,
    SagaActionRequest,
    SagaQuery,
    SendEventRequest,
    SkipRequest,
    StepActionRequest,
    SucceedRequest,
    get_saga_reader,
    intervene,
    iter_bulk_targets,
    list_sagas,
    send_event,
    show_saga,
)
from .search import SearchQuery, search
from .services import ServiceQuery, ServiceResponse, show_service
from .transaction_list import TransactionListQuery, read_transaction_page
from .transactions import (
    ActionRequest,
    BulkTransactionRequest,
    ResolveRequest,
    TransactionActions,
    show_transaction,
)

MAX_AUDIT_PAGE_SIZE = 500


class APIContext:
    """The per-daemon objects that endpoint handlers need."""

    def __init__(self, coordinator: Coordinator, health: HealthMonitor, audit: AuditLog) -> None:
        self.coordinator = coordinator
        self.health = health
        self.audit = DaemonAuditLog(audit.path, lambda: coordinator._require_engine().log)
        self.poller = ClusterPoller(coordinator)
        self.checks = CheckCache(coordinator, self.list_sources)
        self.actions = TransactionActions(coordinator, self.poller)

    def list_sources(self) -> list[Source]:
        """Return the state of everything that the daemon reads."""
        return list_sources(self.coordinator, self.poller, self.health.unready_reason)


class EmptyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A query without parameters."""


class SagaPageQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`row` is the first row of a long timeline on the dashboard. The API always returns all."""

    row: int | None = None


class AttentionQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query for the items of one `group`, or of all. `limit` does not affect the groups."""

    group: str = ""
    limit: Annotated[int, msgspec.Meta(ge=0)] | None = None


class AuditQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Query for up to `limit` audit entries; `older` is the cursor from the previous page.

    With `whole_actions`, a page exceeds `limit` to keep an action and its outcome together.
    """

    older: int | None = None
    whole_actions: bool = False
    limit: Annotated[int, msgspec.Meta(description=f"Clamped to 1..{MAX_AUDIT_PAGE_SIZE}.")] = 50


class QueryEndpoint(msgspec.Struct, frozen=True):
    """A read-only endpoint.

    `name` is its template name and operation id. The handler receives the `target` path parameter.
    `page_defaults` are the query parameters in which the page differs from the API.
    `reader_handler` replaces the handler for roles that may not see application data.
    `waits_for` is the kind of source without which the handler may not return. While one fails, the
    request ends with status 503. None means that the handler limits its own waits.
    """

    path: str
    name: str
    summary: str
    request_type: type[msgspec.Struct]
    response_type: type[msgspec.Struct]
    handler: Callable[[APIContext, str, Any], Awaitable[Any]]
    role: Role = Role.READER
    page_defaults: dict[str, str] = {}
    reader_handler: Callable[[APIContext, str, Any], Awaitable[Any]] | None = None
    waits_for: SourceKind | None = SourceKind.LOG


class ActionEndpoint(msgspec.Struct, frozen=True):
    """An endpoint that changes state. It requires `role` and is audited before it takes effect.

    If the response type is `BulkResult`, the handler only yields the targets. In place of a target,
    it receives the previewed ids, or None in a dry run.
    """

    path: str
    name: str
    summary: str
    request_type: type[msgspec.Struct]
    response_type: type[msgspec.Struct]
    handler: Callable[[APIContext, Any, Any, str], Any]
    role: Role

    @property
    def filters(self) -> set[str]:
        """The request's fields that select the targets of a bulk action."""
        if self.response_type is not BulkResult:
            return set()
        return {*self.request_type.__struct_fields__} - {*ActionRequest.__struct_fields__}


async def _overview(context: APIContext, target: str, request: EmptyQuery) -> schemas.Overview:
    overview = build_overview(context.coordinator, context.poller, context.health.unready_reason)
    poller = context.poller
    groups = list_attention_items(poller.latest, "", 0, poller.consumers).groups
    return msgspec.structs.replace(overview, groups=groups)


async def _service(context: APIContext, target: str, request: ServiceQuery) -> ServiceResponse:
    overview = build_overview(context.coordinator, context.poller, context.health.unready_reason)
    return show_service(overview, context.poller.latest.services, target, request)


async def _transactions(
    context: APIContext, target: str, request: TransactionListQuery
) -> schemas.TransactionPage:
    return await read_transaction_page(context.coordinator, context.poller.latest, request)


async def _transaction(
    context: APIContext, target: str, request: EmptyQuery
) -> schemas.TransactionResponse:
    return await show_transaction(context.coordinator, context.poller, target)


async def _participants(
    context: APIContext, target: str, request: EmptyQuery
) -> schemas.CheckReportResponse:
    def list_statuses() -> list[schemas.ParticipantSummary]:
        return list_participants(context.coordinator, context.poller.latest, context.list_sources())

    return await context.checks.get_report(list_statuses)


async def _consumers(context: APIContext, target: str, request: ConsumerQuery) -> ConsumerList:
    return await list_consumers(context.poller, request, with_data=True)


async def _consumers_for_reader(
    context: APIContext, target: str, request: ConsumerQuery
) -> ConsumerList:
    return await list_consumers(context.poller, request, with_data=False)


async def _dead_letter(
    context: APIContext, target: str, request: DeadLetterQuery
) -> DeadLetterResponse:
    return await show_dead_letter(context.poller, request, with_data=True)


async def _dead_letter_for_reader(
    context: APIContext, target: str, request: DeadLetterQuery
) -> DeadLetterResponse:
    return await show_dead_letter(context.poller, request, with_data=False)


async def _locks(context: APIContext, target: str, request: EmptyQuery) -> schemas.LockList:
    return await list_locks(context.coordinator)


async def _lock(context: APIContext, target: str, request: EmptyQuery) -> schemas.LockResponse:
    return await show_lock(context.coordinator, target)


async def _members(context: APIContext, target: str, request: EmptyQuery) -> schemas.MemberList:
    return schemas.MemberList(list_members(context.coordinator, context.poller.latest))


async def _member(context: APIContext, target: str, request: EmptyQuery) -> schemas.MemberResponse:
    return await show_member(context.coordinator, context.poller.latest, target)


async def _attention_items(
    context: APIContext, target: str, request: AttentionQuery
) -> schemas.AttentionList:
    consumers = context.poller.consumers
    return list_attention_items(context.poller.latest, request.group, request.limit, consumers)


async def _sagas(context: APIContext, target: str, request: SagaQuery) -> schemas.SagaListResponse:
    return await list_sagas(context.coordinator, context.poller.latest, request)


async def _sagas_for_reader(
    context: APIContext, target: str, request: SagaQuery
) -> schemas.SagaListResponse:
    if request.containing.strip():
        detail = "searching the arguments of sagas needs the role operator"
        raise HTTPProblem(403, detail, "use a token with that role, or filter by prefix")
    return await _sagas(context, target, request)


async def _saga_detail(
    context: APIContext, target: str, request: SagaPageQuery
) -> schemas.SagaResponse:
    return await show_saga(context.coordinator, context.poller.latest, target)


async def _schedules(context: APIContext, target: str, request: EmptyQuery) -> starts.ScheduleList:
    journal = (await get_saga_reader(context.coordinator)).journal
    return starts.ScheduleList(await list_schedule_views(journal))


async def _schedule(
    context: APIContext, target: str, request: EmptyQuery
) -> starts.ScheduleResponse:
    return await starts.show_schedule((await get_saga_reader(context.coordinator)).journal, target)


async def _search(context: APIContext, target: str, request: SearchQuery) -> SearchResult:
    return await search(context.coordinator, context.poller, request, searches_arguments=True)


async def _search_for_reader(
    context: APIContext, target: str, request: SearchQuery
) -> SearchResult:
    return await search(context.coordinator, context.poller, request, searches_arguments=False)


async def _audit(context: APIContext, target: str, request: AuditQuery) -> AuditPage:
    limit = min(max(request.limit, 1), MAX_AUDIT_PAGE_SIZE)
    return await context.audit.page(request.older, limit, request.whole_actions)


async def _audit_for_reader(context: APIContext, target: str, request: AuditQuery) -> AuditPage:
    page = await _audit(context, target, request)
    with_keys = {CONSUMER_RULES[verb].name for verb in ("retry", "discard")}
    entries = tuple(
        msgspec.structs.replace(entry, targets=tuple(map(remove_key, entry.targets)))
        if entry.action in with_keys
        else entry
        for entry in page.entries
    )
    return msgspec.structs.replace(page, entries=entries)


QUERY_ENDPOINTS = (
    QueryEndpoint(
        "/overview", "overview", "The state of the cluster", EmptyQuery, schemas.Overview, _overview
    ),
    QueryEndpoint(
        "/services/{target:path}",
        "service",
        "One service, and the sagas that wait for it",
        ServiceQuery,
        ServiceResponse,
        _service,
    ),
    QueryEndpoint(
        "/transactions",
        "transactions",
        "Transactions, including recently finished ones",
        TransactionListQuery,
        schemas.TransactionPage,
        _transactions,
    ),
    QueryEndpoint(
        "/transactions/{target}",
        "transaction",
        "One transaction, with its branches",
        EmptyQuery,
        schemas.TransactionResponse,
        _transaction,
    ),
    QueryEndpoint(
        "/needs",
        "needs",
        "Items that need attention",
        AttentionQuery,
        schemas.AttentionList,
        _attention_items,
        page_defaults={"limit": "100"},
    ),
    QueryEndpoint(
        "/sagas",
        "sagas",
        "Running, compensating and parked sagas",
        SagaQuery,
        schemas.SagaListResponse,
        _sagas,
        reader_handler=_sagas_for_reader,
    ),
    QueryEndpoint(
        "/sagas/{target:path}",
        "saga",
        "One saga, with all of its steps",
        SagaPageQuery,
        schemas.SagaResponse,
        _saga_detail,
    ),
    QueryEndpoint(
        "/schedules", "schedules", "Cron schedules", EmptyQuery, starts.ScheduleList, _schedules
    ),
    QueryEndpoint(
        "/schedules/{target:path}",
        "schedule",
        "One schedule",
        EmptyQuery,
        starts.ScheduleResponse,
        _schedule,
    ),
    QueryEndpoint(
        "/consumers",
        "consumers",
        "Kafka consumer groups, with their lag and dead letters",
        ConsumerQuery,
        ConsumerList,
        _consumers,
        reader_handler=_consumers_for_reader,
        waits_for=SourceKind.DEAD_LETTERS,
    ),
    QueryEndpoint(
        "/consumers/dead-letter",
        "dead_letter",
        "One dead letter, and the state of its retry",
        DeadLetterQuery,
        DeadLetterResponse,
        _dead_letter,
        reader_handler=_dead_letter_for_reader,
        waits_for=SourceKind.DEAD_LETTERS,
    ),
    QueryEndpoint(
        "/participants",
        "participants",
        "Findings about the settings of participants and log",
        EmptyQuery,
        schemas.CheckReportResponse,
        _participants,
        waits_for=None,
    ),
    QueryEndpoint(
        "/members", "members", "Live coordinators", EmptyQuery, schemas.MemberList, _members
    ),
    QueryEndpoint(
        "/members/{target}",
        "member",
        "One coordinator, and its transactions",
        EmptyQuery,
        schemas.MemberResponse,
        _member,
    ),
    QueryEndpoint("/locks", "locks", "Locks that are held", EmptyQuery, schemas.LockList, _locks),
    QueryEndpoint(
        "/locks/{target:path}",
        "lock",
        "One lock and its waiters",
        EmptyQuery,
        schemas.LockResponse,
        _lock,
    ),
    QueryEndpoint(
        "/search",
        "search",
        "Transactions, sagas, actions, locks, members and records by any id or key",
        SearchQuery,
        SearchResult,
        _search,
        reader_handler=_search_for_reader,
    ),
    QueryEndpoint(
        "/audit",
        "audit",
        "Every action, with its author, time and reason",
        AuditQuery,
        AuditPage,
        _audit,
        page_defaults={"limit": "100", "whole_actions": "true"},
        reader_handler=_audit_for_reader,
        waits_for=None,
    ),
)


def _bulk_transaction_endpoint(verb: str, summary: str, role: Role) -> ActionEndpoint:
    def find(
        context: APIContext, ids: Sequence[str] | None, request: BulkTransactionRequest, by: str
    ) -> AsyncIterator[BulkTarget]:
        return context.actions.iter_targets(verb, request, by, ids)

    path = f"/transactions/{verb}"
    name = f"{verb}-many"
    return ActionEndpoint(path, name, summary, BulkTransactionRequest, BulkResult, find, role)


def _transaction_endpoint(
    verb: str, summary: str, request_type: type[ActionRequest], role: Role
) -> ActionEndpoint:
    async def act(
        context: APIContext, target: str, request: ActionRequest, by: str
    ) -> schemas.ActionResult:
        return await context.actions.act(verb, target, request, by)

    path = f"/transactions/{{target}}/{verb}"
    return ActionEndpoint(path, verb, summary, request_type, schemas.ActionResult, act, role)


def _saga_endpoint(verb: str, summary: str, request_type: type[ActionRequest]) -> ActionEndpoint:
    async def act(
        context: APIContext, target: str, request: ActionRequest, by: str
    ) -> schemas.ActionResult:
        reader = await get_saga_reader(context.coordinator)
        async with explain_missing_saga(context.coordinator, target):
            done = await intervene(reader, target, verb, request, by)
        context.poller.wake()
        return done

    path = f"/sagas/{{target:path}}/{verb}"
    name, role = SAGA_RULES[verb]
    return ActionEndpoint(path, name, summary, request_type, schemas.ActionResult, act, role)


async def _send(
    context: APIContext, target: str, request: SendEventRequest, by: str
) -> schemas.ActionResult:
    async with explain_missing_saga(context.coordinator, target):
        return await send_event(context.coordinator, target, request, by)


async def _discard(
    context: APIContext, target: str, request: ActionRequest, by: str
) -> schemas.ActionResult:
    return await discard_rows(context.coordinator, context.poller, target, request)


async def _start(
    context: APIContext, target: str, request: starts.StartSagaRequest, by: str
) -> starts.StartResult:
    return await starts.start_saga(await get_saga_reader(context.coordinator), request)


def _schedule_endpoint(verb: str) -> ActionEndpoint:
    async def act(
        context: APIContext, target: str, request: starts.ScheduleActionRequest, by: str
    ) -> starts.StartResult:
        journal = (await get_saga_reader(context.coordinator)).journal
        return await starts.act_on_schedule(journal, target, verb, request)

    path = f"/schedules/{{target:path}}/{verb}"
    name, role = SCHEDULE_RULES[verb]
    summary = f"{verb.capitalize()} a schedule"
    request_type = starts.ScheduleActionRequest
    return ActionEndpoint(path, name, summary, request_type, starts.StartResult, act, role)


def _bulk_saga_endpoint(verb: str, summary: str) -> ActionEndpoint:
    def find(
        context: APIContext, runs: Sequence[str] | None, request: BulkSagaRequest, by: str
    ) -> AsyncIterator[BulkTarget | SearchGap]:
        return iter_bulk_targets(context.coordinator, verb, request, by, runs)

    path = f"/sagas/{verb}"
    name, role = BULK_SAGA_RULES[verb]
    return ActionEndpoint(path, name, summary, BulkSagaRequest, BulkResult, find, role)


def _dead_letter_endpoint(verb: str) -> ActionEndpoint:
    async def act(
        context: APIContext, target: str, request: DeadLetterRequest, by: str
    ) -> DeadLetterResult:
        return await act_on_dead_letters(context.coordinator, context.poller, verb, request)

    path = f"/consumers/{verb}"
    name, role = CONSUMER_RULES[verb]
    summary = f"{verb.capitalize()} dead letters"
    return ActionEndpoint(path, name, summary, DeadLetterRequest, DeadLetterResult, act, role)


async def _free_lock(
    context: APIContext, target: str, request: ActionRequest, by: str
) -> schemas.ActionResult:
    return await free_lock(context.coordinator, target, request)


def _member_endpoint(verb: str, summary: str) -> ActionEndpoint:
    async def act(
        context: APIContext, target: str, request: ActionRequest, by: str
    ) -> schemas.ActionResult:
        drains = verb == "drain"
        done = await send_drain_order(context.coordinator, target, request, by, drains=drains)
        context.poller.wake()
        return done

    path = f"/members/{{target}}/{verb}"
    name = f"{verb}-member"
    return ActionEndpoint(
        path, name, summary, ActionRequest, schemas.ActionResult, act, Role.OPERATOR
    )


ACTION_ENDPOINTS = (
    _bulk_transaction_endpoint("retry", "Retry all matching transactions", Role.OPERATOR),
    _bulk_transaction_endpoint(
        "abort", "Propose abort for all matching transactions", Role.RESOLVER
    ),
    _bulk_transaction_endpoint("forget", "Acknowledge all matching transactions", Role.RESOLVER),
    _transaction_endpoint("retry", "Retry a transaction", ActionRequest, Role.OPERATOR),
    _transaction_endpoint(
        "resolve", "Abort, or resolve a quarantined or lost branch", ResolveRequest, Role.RESOLVER
    ),
    _transaction_endpoint(
        "forget", "Acknowledge a heuristic outcome", ActionRequest, Role.RESOLVER
    ),
    _bulk_saga_endpoint("retry", "Retry all matching sagas that have failed"),
    _bulk_saga_endpoint("resume", "Resume all matching sagas"),
    _bulk_saga_endpoint("cancel", "Cancel all matching sagas"),
    _bulk_saga_endpoint("compensate", "Compensate all matching sagas"),
    _saga_endpoint("retry", "Retry a saga now", SagaActionRequest),
    _saga_endpoint("succeed", "Mark a step or its compensation as succeeded", SucceedRequest),
    _saga_endpoint("fail", "Mark a step or its compensation as failed", StepActionRequest),
    _saga_endpoint("terminate", "Terminate a saga", SagaActionRequest),
    _saga_endpoint("resume", "Resume a parked saga", ActionRequest),
    _saga_endpoint("cancel", "Cancel a saga", ActionRequest),
    _saga_endpoint("compensate", "Compensate a parked saga", ActionRequest),
    _saga_endpoint("skip", "Skip one compensation", SkipRequest),
    ActionEndpoint(
        "/sagas/{target:path}/discard",
        SAGA_RULES["discard"].name,
        "Discard a saga's rows in the saga outbox",
        ActionRequest,
        schemas.ActionResult,
        _discard,
        SAGA_RULES["discard"].role,
    ),
    ActionEndpoint(
        "/sagas/{target:path}/send",
        SAGA_RULES["send"].name,
        "Send an event to a saga",
        SendEventRequest,
        schemas.ActionResult,
        _send,
        SAGA_RULES["send"].role,
    ),
    ActionEndpoint(
        "/sagas",
        SAGA_RULES["start"].name,
        "Enqueue a saga for a worker",
        starts.StartSagaRequest,
        starts.StartResult,
        _start,
        SAGA_RULES["start"].role,
    ),
    *map(_schedule_endpoint, SCHEDULE_ACTIONS),
    _dead_letter_endpoint("retry"),
    _dead_letter_endpoint("discard"),
    ActionEndpoint(
        "/locks/{target:path}/free",
        "free-lock",
        "Forcibly release a lock",
        ActionRequest,
        schemas.ActionResult,
        _free_lock,
        Role.RESOLVER,
    ),
    _member_endpoint("drain", "Drain a member"),
    _member_endpoint("resume", "Resume a drained member"),
)
