"""Operator actions on transactions: retry, resolve and acknowledge, singly or in bulk.

These call the same functions as the CLI. Every action supports a dry run and requires a reason and
the version that the caller saw, so that it is never based on stale state.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.sweep import RecoveryCase
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import Phase, TransactionId
from syncpoint.coordinator.operating.acknowledging import acknowledge, format_incident
from syncpoint.coordinator.operating.looking import take_snapshot
from syncpoint.coordinator.operating.picture import TransactionView, TransactionViewState
from syncpoint.coordinator.operating.resolving import ResolveRejected, parse_order, resolve
from syncpoint.coordinator.operating.words import InvalidReason, parse_reason
from syncpoint.coordinator.server.answers import ActionResult
from syncpoint.coordinator.server.many import BulkTarget, format_filter
from syncpoint.coordinator.server.problems import HTTPProblem, version_conflict
from syncpoint.coordinator.server.reading import TransactionFilter, parse_path_id
from syncpoint.coordinator.server.watcher import ClusterPoller


class ActionRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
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


class ResolveRequest(ActionRequest, frozen=True, kw_only=True):
    """Request to resolve a transaction or a branch.

    `verb` is `abort` for a whole transaction, or `commit` or `rollback` for one quarantined branch.
    """

    verb: str
    branch: str = ""

    @property
    def about(self) -> str:
        return f"{self.verb} {self.branch}".strip()


class BulkTransactionRequest(TransactionFilter, frozen=True, kw_only=True):
    """Request to act on all matching transactions; `version` comes from the dry run."""

    reason: str
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """The filter, for the audit log."""
        return format_filter(self, TransactionFilter.__struct_fields__)


class TransactionActions:
    """Runs operator actions on transactions. The `by` parameters name the operator."""

    def __init__(self, coordinator: Coordinator, poller: ClusterPoller) -> None:
        self._coordinator = coordinator
        self._poller = poller

    async def retry(self, text: str, request: ActionRequest) -> ActionResult:
        """Run recovery for a transaction now. Rejected while its owner may still decide."""
        view = await self._get_unchanged(parse_path_id(text), request)
        return await self._retry(view, request.dry_run)

    async def resolve(self, text: str, request: ResolveRequest, by: str) -> ActionResult:
        """Propose abort, or resolve one quarantined branch by operator decision."""
        view = await self._get_unchanged(parse_path_id(text), request)
        branch = request.branch or None
        return await self._resolve(view.transaction, request.verb, branch, request, by)

    async def forget(self, text: str, request: ActionRequest, by: str) -> ActionResult:
        """Acknowledge a transaction's heuristic outcomes."""
        view = await self._get_unchanged(parse_path_id(text), request)
        return await self._forget(view.transaction, request.reason, by, request.dry_run)

    def plan_bulk(self, action: str, request: BulkTransactionRequest, by: str) -> list[BulkTarget]:
        """Return one pending retry, abort or forget for each matching transaction."""
        handlers: dict[str, Callable[[TransactionView], Awaitable[ActionResult]]] = {
            "retry": lambda view: self._retry(view, request.dry_run),
            "abort": lambda view: self._resolve(view.transaction, "abort", None, request, by),
            "forget": lambda view: self._forget(
                view.transaction, request.reason, by, request.dry_run
            ),
        }
        validate_reason(request.reason)
        return [
            BulkTarget(view.transaction, view.version, partial(handlers[action], view))
            for view in request.select(self._poller.latest)
        ]

    async def _get_unchanged(
        self, transaction: TransactionId, request: ActionRequest
    ) -> TransactionView:
        """Return the transaction's current view, provided that it has the requested version."""
        validate_reason(request.reason)
        view = (await take_snapshot(self._coordinator, only=transaction)).view(transaction)
        if view is None:
            raise HTTPProblem(
                404, f"there is no transaction {transaction}", "check the list: it has finished"
            )
        if view.version != request.version:
            raise version_conflict(f"transaction {transaction}", view.version)
        return view

    async def _retry(self, view: TransactionView, dry_run: bool) -> ActionResult:
        transaction, engine = view.transaction, self._coordinator.engine()
        snapshot = await take_snapshot(self._coordinator, only=transaction)
        record = snapshot.records.get(transaction)
        if (
            view.state is TransactionViewState.NEEDS_PERSON
            or view.state is TransactionViewState.FINISHED
        ):
            raise HTTPProblem(
                409, f"{transaction} is {view.state}", "see its page for the available actions"
            )
        if record is None and view.state is TransactionViewState.IN_FLIGHT:
            raise HTTPProblem(
                409,
                f"the owner of {transaction} is alive and may still commit it",
                "wait for its deadline, or abort it",
            )
        if dry_run:
            verdict = "nothing" if record is None else record.decision.verdict
            message = f"transaction {transaction}: the log says {verdict}; every branch would be"
            return ActionResult(dry_run=True, said=f"{message} completed accordingly")
        driver = engine.drivers.get(transaction)
        if driver is None:
            branches = tuple(snapshot.held.get(transaction, ()))
            driver = await engine.recover(RecoveryCase(transaction, branches, record))
        await driver.wait_done(engine.settings.timeout_max)
        self._poller.wake()
        if driver.core.phase is Phase.ENDED:
            return ActionResult(dry_run=False, said=f"transaction {transaction}: {driver.outcome}")
        cause = (
            "; ".join(driver.abandoned_reasons)
            or driver.fatal_error
            or f"left while {driver.core.phase}"
        )
        return ActionResult(dry_run=False, said="", left=f"{cause}; the sweep tries again")

    async def _resolve(
        self,
        transaction: TransactionId,
        verb: str,
        branch: str | None,
        request: ActionRequest | BulkTransactionRequest,
        by: str,
    ) -> ActionResult:
        try:
            order = parse_order(
                transaction, verb, branch, request.reason, by=by, dry_run=request.dry_run
            )
            resolution = await resolve(self._coordinator, order)
        except ResolveRejected as rejection:
            raise HTTPProblem(
                409, str(rejection), "check the recorded decision, and request that outcome"
            ) from rejection
        except ConfigurationError as error:
            raise HTTPProblem(400, str(error), "correct it and send it again") from error
        except TransactionError as error:
            raise HTTPProblem(503, str(error), "try again once it responds") from error
        self._poller.wake()
        return ActionResult(dry_run=request.dry_run, said=resolution.said, left=resolution.left)

    async def _forget(
        self, transaction: TransactionId, reason: str, by: str, dry_run: bool
    ) -> ActionResult:
        result = await acknowledge(self._coordinator, transaction, reason, by=by, dry_run=dry_run)
        left = "; ".join(result.left.values())
        if not result.forgotten:
            raise HTTPProblem(
                409,
                left or f"transaction {transaction} has nothing to acknowledge",
                "resolve the branches that are still prepared first" if left else "see its page",
            )
        self._poller.wake()
        verb = "would be acknowledged" if dry_run else "acknowledged"
        message = ", ".join(format_incident(incident) for incident in result.forgotten)
        return ActionResult(dry_run=dry_run, said=f"{verb}: {message}", left=left)


def validate_reason(text: str) -> str:
    """Normalize an operator's reason to one line; raise a 400 problem if it is invalid."""
    try:
        return parse_reason(text)
    except InvalidReason as error:
        raise HTTPProblem(400, f"the reason {error.problem}", error.fix) from error
