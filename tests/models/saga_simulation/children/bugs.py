"""Planted bugs, each with the invariant that must detect it."""

from __future__ import annotations

import secrets
from typing import Any

from msgspec.structs import replace

from syncpoint import Sagas, TransactionError
from syncpoint.saga.core import protocol
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.core.protocol import SagaStateMachine
from syncpoint.saga.core.state import ChildSagaState, SagaJournalState
from syncpoint.saga.definition.options import StepOptions
from syncpoint.saga.replay import runner
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec
from syncpoint.saga.worker import handle, starter
from syncpoint.saga.worker.child_sagas import child_calls, child_waits, children
from syncpoint.saga.worker.child_sagas.remote_calls import RemoteCallHistory
from syncpoint.saga.worker.runtime import SagaRuntime
from syncpoint.saga.worker.steps import failure_rules
from syncpoint.saga.worker.steps.step_context import StepContext
from tests.models.saga_simulation.planting import Bug

_abandon, _apply, _link = SagaStateMachine._abandon, ChildSagaState.apply, starter.link_to_parent
_remote = Sagas.remote
_to_policy = StepOptions.to_policy


def _abandon_without_deferring(self: Any, *args: Any) -> Any:
    actions = _abandon(self, *args)
    self._deferring.clear()
    return actions


async def _close_alone(self: Any) -> None:
    if self.current_engine is not None:
        await self.current_engine.drain()
        self.abort(TransactionError("the coordinator is closing"))
        self.current_engine = None


def _apply_without_skips(self: Any, *args: Any, **options: Any) -> None:
    _apply(self, *args, **options)
    self.skipped.clear()


def _link_as_attached(*args: Any, detached: bool, **options: Any) -> Any:
    return _link(*args, detached=False, **options)


async def _find_no_result(self: Any, child: str) -> None:
    return None


def _declare_without_pivot(self: Any, service: str, **options: Any) -> Any:
    return _remote(self, service, **{**options, "pivot": False})


async def _keep_first_id(journal: Any, remote: Any, call: str) -> str:
    return f"{call}:0"


def _compensate_when_exhausted(self: Any, **options: Any) -> Any:
    return _to_policy(replace(self, exhausted="compensate"), **options)


def _list_without_cleanup(self: Any) -> Any:
    return [*self.skipped, *self.children.skipped]


REMOTE_BUGS = {
    Bug(
        "refusal-is-a-failure",
        "a declared error of another service reaches the caller as its own class",
        ((DeclaredErrorCodec, "find_refusal", lambda self, data: None),),
        first_seed=2,
    ): "refusal",
    Bug(
        "remote-pivot-is-undone",
        "a parent cannot be cancelled after it has called a remote pivot",
        ((Sagas, "remote", _declare_without_pivot),),
        first_seed=3,
    ): "pivot",
    Bug(
        "remote-compensation-runs-twice",
        "a repeated compensation finds the remote saga that it has started",
        (
            (StepContext, "number_child", lambda self, call: secrets.randbits(32)),
            (RemoteCallHistory, "_find_unrepeated", lambda self, used: None),
        ),
        first_seed=35,
    ): "effects",
    Bug(
        "remote-failure-is-final",
        "a repeated compensation replaces a remote saga that has failed",
        ((starter, "choose_remote_id", _keep_first_id),),
        first_seed=302,
    ): "termination",
    Bug(
        "parent-is-not-woken",
        "a remote child wakes the parent that was unloaded while the child was queued",
        ((child_waits, "is_called_child", lambda saga: False),),
        first_seed=11,
    ): "termination",
}
"""The bugs that need a world with two services."""

CALL_BUGS = {
    Bug(
        "late-completion-is-kept",
        "a called child that completes although its call was cancelled is undone",
        ((child_calls.ChildCall, "_find_result", _find_no_result),),
        first_seed=175,
    ): "effects",
    Bug(
        "kept-child-is-hidden",
        "a completed child without a compensation parks its parent's compensation",
        ((children, "find_effect", lambda *args, **options: ""),),
        first_seed=84,
    ): "effects",
}
"""The bugs that need a world in which saga functions call their children."""

BUGS = {
    **REMOTE_BUGS,
    **CALL_BUGS,
    Bug(
        "step-bug-compensates",
        "by default an undeclared exception of a step parks the saga",
        ((StepOptions, "to_policy", _compensate_when_exhausted),),
        first_seed=24,
    ): "health",
    Bug(
        "function-bug-compensates",
        "by default an undeclared exception of a saga function parks the saga",
        ((runner, "is_undeclared", lambda error, codecs: False),),
        first_seed=9,
    ): "health",
    Bug(
        "network-error-parks",
        "a step is retried after a network error",
        ((failure_rules, "is_network_error_of_step", lambda error: False),),
        first_seed=10,
    ): "parking",
    Bug(
        "skipped-cleanup-is-hidden",
        "a saga that has skipped a step in `finally` is not compensated",
        ((SagaJournalState, "list_skipped", _list_without_cleanup),),
        first_seed=12,
    ): "effects",
    Bug(
        "interrupted-cleanup-is-hidden",
        "a saga whose step in `finally` was interrupted is not compensated",
        ((runner.FunctionRunner, "find_newest_calls", lambda self: (0, set())),),
        first_seed=12,
    ): "effects",
    Bug(
        "cancellation-is-lost",
        "a cancellation during a retriable step is raised at the task's next wait",
        ((SagaStateMachine, "_abandon", _abandon_without_deferring),),
        first_seed=5,
    ): "cancellation",
    Bug(
        "blocked-child-fails-step",
        "a step keeps waiting for a child that is parked or needs newer code",
        ((handle, "current_step", lambda: None),),
        first_seed=21,
    ): "health",
    Bug(
        "shutdown-fails-step",
        "closing one `Sagas` object does not fail the steps of another",
        ((SagaRuntime, "close", _close_alone),),
        first_seed=11,
    ): "health",
    Bug(
        "child-skip-is-hidden",
        "a compensation that is skipped in a child counts in its parent",
        ((ChildSagaState, "apply", _apply_without_skips),),
        first_seed=11,
    ): "disclosure",
    Bug(
        "purged-failure-is-hidden",
        "a purged child that failed to compensate counts in its parent",
        ((children, "_STATES_WITHOUT_SKIPS", tuple(SagaState)),),
        first_seed=66,
    ): "disclosure",
    Bug(
        "detached-child-is-cancelled",
        "a parent does not cancel a detached child",
        ((starter, "link_to_parent", _link_as_attached),),
    ): "health",
    Bug(
        "parent-compensates-first",
        "a compensation waits for the children",
        ((protocol, "waits_for_children", lambda *args: False),),
        first_seed=3,
    ): "order",
}

BY_NAME = {bug.name: bug for bug in BUGS}
