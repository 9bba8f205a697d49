"""Rules for transactions with participants whose resource has prepared transactions disabled.

A branch that writes to such a resource can commit in two ways: in one phase, if no other branch has
written and the commit needs no record, or together with the decision, if the log is in its
database. Every other combination is rejected, and a retry cannot change that.

Such a writer waits for the other votes, and its transaction's id is not published by the heartbeat.
It cannot be a last resource for other branches: its outcome would be looked up by an xid, which
proves nothing after a promotion.

`is_called` is True in a service that was called within another service's transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from operator import attrgetter
from typing import Protocol, runtime_checkable

from ..errors import ConfigurationError, TransactionAborted
from ..model import Branch, BranchId, Phase
from ..participant import Finding, OptionalPrepare, Participant
from ..protocol import TransactionStateMachine

MOVE_LOG = "keep the decision log in that database"
_NEEDS_RECORD = (
    "the commit must be recorded in a decision log elsewhere, because the transaction has an "
    "idempotency key, is a saga step, starts a saga, sends an event to one, calls a service, "
    "depends on a lock that this database does not check, holds a lock and has another "
    "participant, or its id was read",
    MOVE_LOG,
)
_CALLED = (
    "a called service must prepare its writes for the caller's decision",
    "call this service outside the transaction, for example from a saga step",
)
_SEPARATE = "write to them in separate transactions, for example as the steps of a saga"


@runtime_checkable
class ModeAdvisor(Protocol):
    """A participant whose usable modes depend on whether the other participants can prepare."""

    def _recommend_mode(self, text: str, unable: Collection[str]) -> str:
        """Fit the advice in an error or a fix to the participants that cannot prepare."""

    def _check_mode(self, unable: Mapping[str, bool]) -> list[Finding]:
        """Report a mode that cannot commit. See `PrepareSupport.unable_with_log` for `unable`."""


class PrepareSupport:
    """The participants of one engine that may be unable to prepare."""

    def __init__(self) -> None:
        self._optional: dict[str, OptionalPrepare] = {}
        self._with_log: set[str] = set()
        self._names: set[str] = set()

    def add(self, participant: Participant, *, has_log: bool) -> None:
        """Register an open participant; `has_log` is True if the log is in its database."""
        self._names.add(participant.name)
        if has_log:
            self._with_log.add(participant.name)
        if isinstance(participant, OptionalPrepare):
            self._optional[participant.name] = participant

    def expect(self, name: str) -> None:
        """Register a participant that opens later, and may be able to prepare."""
        self._names.add(name)

    @property
    def can_all_prepare(self) -> bool:
        """True if every participant can prepare at present."""
        return all(map(attrgetter("can_prepare"), self._optional.values()))

    @property
    def unable(self) -> set[str]:
        """The names of the participants that cannot prepare at present."""
        return {name for name, resource in self._optional.items() if not resource.can_prepare}

    @property
    def unable_with_log(self) -> dict[str, bool]:
        """For each participant that cannot prepare, whether the log is in its database."""
        return {name: name in self._with_log for name in sorted(self.unable)}

    def must_stay_private(self, core: TransactionStateMachine) -> bool:
        """Return True if publishing the id could take away the transaction's only way to commit."""
        if core.awaits_one_phase:
            return True
        return (
            core.private
            and core.phase is Phase.ACTIVE
            and not self.unable <= self._with_log
            # Recovery sees the open branches of other resources, and aborts them if unpublished.
            and all(branch.participant in self._optional for branch in core.branches)
        )

    def check_last_resource(self, core: TransactionStateMachine) -> None:
        """Raise `ConfigurationError` if a branch that cannot prepare has already written."""
        unable = self.unable
        for branch in core.branches:
            resource = self._optional.get(branch.participant)
            if resource and branch.participant in unable and resource.is_writer(branch.xid):
                conflict = _explain_last_resource(branch.participant)
                raise ConfigurationError(resource.report_no_prepare(*conflict))

    def check_recorded_commit(self, name: str) -> None:
        """Raise `ConfigurationError` if no participant could commit together with a record."""
        # With another possible writer, the branch of `name` may be meant only for reading.
        if self._names <= self.unable and not self._with_log:
            raise ConfigurationError(self._optional[name].report_no_prepare(*_NEEDS_RECORD))

    async def find_deciding_branch(
        self, core: TransactionStateMachine, *, needs_record: bool, is_called: bool = False
    ) -> BranchId | None:
        """Return the branch that cannot prepare and so must commit last, if there is one.

        Call this after the body has returned.

        Raises:
            TransactionAborted: The branches cannot commit atomically. Not retryable.
        """
        unable = self.unable
        branches = [branch for branch in core.branches if branch.participant in unable]
        if not branches or (len(core.branches) == 1 and core.private and not needs_record):
            return None
        may_carry = not is_called and not core.has_last_resource
        if may_carry and len(branches) == 1 and branches[0].participant in self._with_log:
            return branches[0].id
        writers = [b for b in branches if await self._optional[b.participant].has_written(b.xid)]
        if not writers:
            return None
        conflict = self._find_conflict(core, writers, needs_record, is_called)
        if conflict is not None:
            reason = self._optional[writers[0].participant].report_no_prepare(*conflict)
            raise TransactionAborted(reason, transaction_id=core.id)
        return writers[0].id

    def _find_conflict(
        self,
        core: TransactionStateMachine,
        writers: Sequence[Branch],
        needs_record: bool,
        is_called: bool,
    ) -> tuple[str, str] | None:
        """Return the cause and the fix if these writers cannot commit without preparing."""
        if is_called:
            return _CALLED
        if core.has_last_resource:
            return _explain_last_resource(writers[0].participant)
        if len(writers) > 1:
            other = writers[1].participant
            return f"the transaction also wrote to {other}, which cannot prepare either", _SEPARATE
        if writers[0].participant not in self._with_log and (needs_record or not core.private):
            return _NEEDS_RECORD
        return None


def _explain_last_resource(writer: str) -> tuple[str, str]:
    """Return the cause and the fix if `writer` is in a transaction with a last resource."""
    return (
        "the transaction has a last resource, which cannot prepare either",
        "give Kafka mode='outbox' or mode='prepared' (default brokers support only "
        f"mode='outbox' with outbox={writer!r})",
    )
