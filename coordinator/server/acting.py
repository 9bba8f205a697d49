"""Operator actions on transactions: retry, resolve and acknowledge, singly or in bulk.

These call the same functions as the CLI. Every action supports a dry run and requires a reason and
the version that the caller saw, so that it is never based on stale state.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.sweep import Case
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import Phase, TransactionId
from syncpoint.coordinator.operating.acknowledging import acknowledge, shown_incident
from syncpoint.coordinator.operating.looking import look
from syncpoint.coordinator.operating.picture import State, View
from syncpoint.coordinator.operating.resolving import Refusal, read_order, resolve
from syncpoint.coordinator.operating.words import NoReason, read_reason
from syncpoint.coordinator.server.answers import Done
from syncpoint.coordinator.server.many import One, shown_filter
from syncpoint.coordinator.server.problems import Problem, changed
from syncpoint.coordinator.server.reading import Filter, read_id
from syncpoint.coordinator.server.watcher import Watcher


class Ask(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Request to run an action. Nothing changes unless `dry_run` is false.

    `reason` is recorded in the audit log. `version` is the version that the caller saw.
    """

    reason: str
    version: str
    dry_run: bool = True

    @property
    def about(self) -> str:
        """Text that the audit log records after the target."""
        return ""


class AskResolve(Ask, frozen=True, kw_only=True):
    """Request to resolve a transaction or a branch.

    `verb` is `abort` for a whole transaction, or `commit` or `rollback` for one quarantined branch.
    """

    verb: str
    branch: str = ""

    @property
    def about(self) -> str:
        return f"{self.verb} {self.branch}".strip()


class AskMany(Filter, frozen=True, kw_only=True):
    """Request to act on all matching transactions; `version` comes from the dry run."""

    reason: str
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """The filter, for the audit log."""
        return shown_filter(self, Filter.__struct_fields__)


class Acting:
    """Runs operator actions on transactions. The `by` parameters name the operator."""

    def __init__(self, coordinator: Coordinator, poller: Watcher) -> None:
        self._coordinator = coordinator
        self._watcher = poller

    async def retry(self, text: str, request: Ask) -> Done:
        """Run recovery for a transaction now. Rejected while its owner may still decide."""
        view = await self._seen(read_id(text), request)
        return await self._retry(view, request.dry_run)

    async def resolve(self, text: str, request: AskResolve, by: str) -> Done:
        """Propose abort, or resolve one quarantined branch by operator decision."""
        view = await self._seen(read_id(text), request)
        branch = request.branch or None
        return await self._resolve(view.transaction, request.verb, branch, request, by)

    async def forget(self, text: str, request: Ask, by: str) -> Done:
        """Acknowledge a transaction's heuristic outcomes."""
        view = await self._seen(read_id(text), request)
        return await self._forget(view.transaction, request.reason, by, request.dry_run)

    def many(self, action: str, request: AskMany, by: str) -> list[One]:
        """Return one pending retry, abort or forget for each matching transaction."""
        handlers: dict[str, Callable[[View], Awaitable[Done]]] = {
            "retry": lambda view: self._retry(view, request.dry_run),
            "abort": lambda view: self._resolve(view.transaction, "abort", None, request, by),
            "forget": lambda view: self._forget(
                view.transaction, request.reason, by, request.dry_run
            ),
        }
        checked_reason(request.reason)
        return [
            One(view.transaction, view.version, partial(handlers[action], view))
            for view in request.select(self._watcher.sight)
        ]

    async def _seen(self, transaction: TransactionId, request: Ask) -> View:
        """Return the transaction's current view, provided that it has the requested version."""
        checked_reason(request.reason)
        view = (await look(self._coordinator, only=transaction)).view(transaction)
        if view is None:
            raise Problem(
                404, f"there is no transaction {transaction}", "check the list: it has finished"
            )
        if view.version != request.version:
            raise changed(f"transaction {transaction}", view.version)
        return view

    async def _retry(self, view: View, dry_run: bool) -> Done:
        transaction, engine = view.transaction, self._coordinator.engine()
        snapshot = await look(self._coordinator, only=transaction)
        record = snapshot.records.get(transaction)
        if view.state is State.NEEDS_PERSON or view.state is State.FINISHED:
            raise Problem(
                409, f"{transaction} is {view.state}", "see its page for the available actions"
            )
        if record is None and view.state is State.IN_FLIGHT:
            raise Problem(
                409,
                f"the owner of {transaction} is alive and may still commit it",
                "wait for its deadline, or abort it",
            )
        if dry_run:
            verdict = "nothing" if record is None else record.decision.verdict
            message = f"transaction {transaction}: the log says {verdict}; every branch would be"
            return Done(dry_run=True, said=f"{message} completed accordingly")
        driver = engine.drivers.get(transaction)
        if driver is None:
            branches = tuple(snapshot.held.get(transaction, ()))
            driver = await engine.recover(Case(transaction, branches, record))
        await driver.until_over(engine.settings.timeout_max)
        self._watcher.hurry()
        if driver.core.phase is Phase.ENDED:
            return Done(dry_run=False, said=f"transaction {transaction}: {driver.outcome}")
        cause = "; ".join(driver.left) or driver.broken or f"left while {driver.core.phase}"
        return Done(dry_run=False, said="", left=f"{cause}; the sweep tries again")

    async def _resolve(
        self,
        transaction: TransactionId,
        verb: str,
        branch: str | None,
        request: Ask | AskMany,
        by: str,
    ) -> Done:
        try:
            order = read_order(
                transaction, verb, branch, request.reason, by=by, dry_run=request.dry_run
            )
            resolution = await resolve(self._coordinator, order)
        except Refusal as rejection:
            raise Problem(
                409, str(rejection), "check the recorded decision, and request that outcome"
            ) from rejection
        except ConfigurationError as error:
            raise Problem(400, str(error), "correct it and send it again") from error
        except TransactionError as error:
            raise Problem(503, str(error), "try again once it responds") from error
        self._watcher.hurry()
        return Done(dry_run=request.dry_run, said=resolution.said, left=resolution.left)

    async def _forget(
        self, transaction: TransactionId, reason: str, by: str, dry_run: bool
    ) -> Done:
        result = await acknowledge(self._coordinator, transaction, reason, by=by, dry_run=dry_run)
        left = "; ".join(result.left.values())
        if not result.forgotten:
            raise Problem(
                409,
                left or f"transaction {transaction} has nothing to acknowledge",
                "resolve the branches that are still prepared first" if left else "see its page",
            )
        self._watcher.hurry()
        verb = "would be acknowledged" if dry_run else "acknowledged"
        message = ", ".join(shown_incident(incident) for incident in result.forgotten)
        return Done(dry_run=dry_run, said=f"{verb}: {message}", left=left)


def checked_reason(text: str) -> str:
    """Normalize an operator's reason to one line; raise a 400 problem if it is invalid."""
    try:
        return read_reason(text)
    except NoReason as error:
        raise Problem(400, f"the reason {error.is_wrong}", error.fix) from error
