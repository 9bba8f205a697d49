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
from syncpoint.coordinator.server.acting import Acting, Ask, AskMany, AskResolve
from syncpoint.coordinator.server.acting_on_members import give_order
from syncpoint.coordinator.server.acting_on_sagas import (
    AskManySagas,
    AskSend,
    AskSkip,
    intervene,
    intervene_in_many,
    send_event,
)
from syncpoint.coordinator.server.audit import Audit, AuditPage
from syncpoint.coordinator.server.health import Health
from syncpoint.coordinator.server.locks import free_lock, list_locks, show_lock
from syncpoint.coordinator.server.many import One
from syncpoint.coordinator.server.members import members, show_member
from syncpoint.coordinator.server.needs import needs
from syncpoint.coordinator.server.overview import overview
from syncpoint.coordinator.server.principal import Role
from syncpoint.coordinator.server.reading import (
    Wanted,
    list_finished,
    list_transactions,
    show_transaction,
)
from syncpoint.coordinator.server.sagas import WantedSagas, list_sagas, show_saga
from syncpoint.coordinator.server.settings import Checks
from syncpoint.coordinator.server.watcher import Watcher

AUDIT_LIMIT_MOST = 500


class Desk:
    """The per-daemon objects that endpoint handlers need."""

    def __init__(self, coordinator: Coordinator, health: Health, audit: Audit) -> None:
        self.coordinator = coordinator
        self.health = health
        self.audit = audit
        self.watcher = Watcher(coordinator)
        self.checks = Checks(coordinator, self.watcher)
        self.acting = Acting(coordinator, self.watcher)


class Nothing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A query without parameters."""


class WantedAudit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Query for up to `limit` audit entries; `older` is the cursor from the previous page."""

    older: int | None = None
    limit: int = 50


class Read(msgspec.Struct, frozen=True):
    """A read-only endpoint.

    `name` is its template name and operation id, and `tells` its summary. The handler receives the
    `target` path parameter.
    """

    path: str
    name: str
    tells: str
    asks: type[msgspec.Struct]
    answers: type[msgspec.Struct]
    read: Callable[[Desk, str, Any], Awaitable[Any]]
    role: Role = Role.READER


class Act(msgspec.Struct, frozen=True):
    """An endpoint that changes state. It requires `role` and is audited before it takes effect.

    If the response type is `BulkResult`, the handler only returns the targets and does not act on
    them.
    """

    path: str
    name: str
    tells: str
    asks: type[msgspec.Struct]
    answers: type[msgspec.Struct]
    act: Callable[[Desk, str, Any, str], Awaitable[Any]]
    role: Role


async def _overview(context: Desk, target: str, request: Nothing) -> answers.Overview:
    return overview(context.coordinator, context.watcher, context.health.obstacle)


async def _transactions(context: Desk, target: str, request: Wanted) -> answers.Transactions:
    if request.state is not None and request.state.is_over:
        return await list_finished(context.coordinator, context.watcher.sight, request)
    return list_transactions(context.watcher.sight, request)


async def _transaction(context: Desk, target: str, request: Nothing) -> answers.Transaction:
    return await show_transaction(context.coordinator, context.watcher, target)


async def _participants(context: Desk, target: str, request: Nothing) -> answers.Settings:
    return await context.checks.settings()


async def _locks(context: Desk, target: str, request: Nothing) -> answers.Locks:
    return await list_locks(context.coordinator)


async def _lock(context: Desk, target: str, request: Nothing) -> answers.OneLock:
    return await show_lock(context.coordinator, target)


async def _members(context: Desk, target: str, request: Nothing) -> answers.Members:
    return answers.Members(members(context.coordinator, context.watcher.sight))


async def _member(context: Desk, target: str, request: Nothing) -> answers.OneMember:
    return await show_member(context.coordinator, context.watcher.sight, target)


async def _needs(context: Desk, target: str, request: Nothing) -> answers.Needs:
    return needs(context.watcher.sight)


async def _sagas(context: Desk, target: str, request: WantedSagas) -> answers.Sagas:
    return await list_sagas(context.coordinator, request)


async def _one_saga(context: Desk, target: str, request: Nothing) -> answers.Saga:
    return await show_saga(context.coordinator, target)


async def _audit(context: Desk, target: str, request: WantedAudit) -> AuditPage:
    limit = min(max(request.limit, 1), AUDIT_LIMIT_MOST)
    return await context.audit.page(request.older, limit)


READS = (
    Read("/overview", "overview", "The state of the cluster", Nothing, answers.Overview, _overview),
    Read("/transactions", "transactions", "Transactions, including recently finished ones",
         Wanted, answers.Transactions, _transactions),
    Read("/transactions/{target}", "transaction", "One transaction, with its branches",
         Nothing, answers.Transaction, _transaction),
    Read("/needs", "needs", "Items that need attention", Nothing, answers.Needs, _needs),
    Read("/sagas", "sagas", "Running, compensating and parked sagas",
         WantedSagas, answers.Sagas, _sagas),
    Read("/sagas/{target:path}", "saga", "One saga, with all of its steps",
         Nothing, answers.Saga, _one_saga),
    Read("/participants", "participants", "Findings about the settings of participants and log",
         Nothing, answers.Settings, _participants),
    Read("/members", "members", "Live coordinators", Nothing, answers.Members, _members),
    Read("/members/{target}", "member", "One coordinator, and its transactions",
         Nothing, answers.OneMember, _member),
    Read("/locks", "locks", "Locks that are held", Nothing, answers.Locks, _locks),
    Read("/locks/{target:path}", "lock", "One lock and its waiters",
         Nothing, answers.OneLock, _lock),
    Read("/audit", "audit", "Every action, with its author, time and reason",
         WantedAudit, AuditPage, _audit),
)  # fmt: skip


def _many(action: str) -> Callable[[Desk, str, AskMany, str], Awaitable[list[One]]]:
    async def act(context: Desk, target: str, request: AskMany, by: str) -> list[One]:
        return context.acting.many(action, request, by)

    return act


async def _retry(context: Desk, target: str, request: Ask, by: str) -> answers.Done:
    return await context.acting.retry(target, request)


async def _resolve(context: Desk, target: str, request: AskResolve, by: str) -> answers.Done:
    return await context.acting.resolve(target, request, by)


async def _forget(context: Desk, target: str, request: Ask, by: str) -> answers.Done:
    return await context.acting.forget(target, request, by)


def _saga(verb: str) -> Callable[[Desk, str, Ask, str], Awaitable[answers.Done]]:
    async def act(context: Desk, target: str, request: Ask, by: str) -> answers.Done:
        return await intervene(context.coordinator, target, verb, request, by)

    return act


async def _send(context: Desk, target: str, request: AskSend, by: str) -> answers.Done:
    return await send_event(context.coordinator, target, request, by)


def _many_sagas(verb: str) -> Callable[[Desk, str, AskManySagas, str], Awaitable[list[One]]]:
    async def act(context: Desk, target: str, request: AskManySagas, by: str) -> list[One]:
        return await intervene_in_many(context.coordinator, verb, request, by)

    return act


async def _free_lock(context: Desk, target: str, request: Ask, by: str) -> answers.Done:
    return await free_lock(context.coordinator, target, request)


def _member_order(*, drains: bool) -> Callable[[Desk, str, Ask, str], Awaitable[answers.Done]]:
    async def act(context: Desk, target: str, request: Ask, by: str) -> answers.Done:
        done = await give_order(context.coordinator, target, request, by, drains=drains)
        context.watcher.hurry()
        return done

    return act


ACTS = (
    Act("/transactions/retry", "retry-many", "Retry all matching transactions",
        AskMany, answers.Bulk, _many("retry"), Role.OPERATOR),
    Act("/transactions/abort", "abort-many", "Propose abort for all matching transactions",
        AskMany, answers.Bulk, _many("abort"), Role.RESOLVER),
    Act("/transactions/forget", "forget-many", "Acknowledge all matching transactions",
        AskMany, answers.Bulk, _many("forget"), Role.RESOLVER),
    Act("/transactions/{target}/retry", "retry", "Retry a transaction",
        Ask, answers.Done, _retry, Role.OPERATOR),
    Act("/transactions/{target}/resolve", "resolve", "Abort, or resolve a quarantined branch",
        AskResolve, answers.Done, _resolve, Role.RESOLVER),
    Act("/transactions/{target}/forget", "forget", "Acknowledge a heuristic outcome",
        Ask, answers.Done, _forget, Role.RESOLVER),
    Act("/sagas/resume", "resume-sagas", "Resume all matching sagas",
        AskManySagas, answers.Bulk, _many_sagas("resume"), Role.OPERATOR),
    Act("/sagas/cancel", "cancel-sagas", "Cancel all matching sagas",
        AskManySagas, answers.Bulk, _many_sagas("cancel"), Role.RESOLVER),
    Act("/sagas/compensate", "compensate-sagas", "Compensate all matching sagas",
        AskManySagas, answers.Bulk, _many_sagas("compensate"), Role.RESOLVER),
    Act("/sagas/{target:path}/resume", "resume-saga", "Resume a parked saga",
        Ask, answers.Done, _saga("resume"), Role.OPERATOR),
    Act("/sagas/{target:path}/cancel", "cancel-saga", "Cancel a saga",
        Ask, answers.Done, _saga("cancel"), Role.RESOLVER),
    Act("/sagas/{target:path}/compensate", "compensate-saga", "Compensate a parked saga",
        Ask, answers.Done, _saga("compensate"), Role.RESOLVER),
    Act("/sagas/{target:path}/skip", "skip-saga", "Skip one compensation",
        AskSkip, answers.Done, _saga("skip"), Role.RESOLVER),
    Act("/sagas/{target:path}/send", "send-event", "Send an event to a saga",
        AskSend, answers.Done, _send, Role.APP),
    Act("/locks/{target:path}/free", "free-lock", "Forcibly release a lock",
        Ask, answers.Done, _free_lock, Role.RESOLVER),
    Act("/members/{target}/drain", "drain-member", "Drain a member",
        Ask, answers.Done, _member_order(drains=True), Role.OPERATOR),
    Act("/members/{target}/resume", "resume-member", "Resume a drained member",
        Ask, answers.Done, _member_order(drains=False), Role.OPERATOR),
)  # fmt: skip
