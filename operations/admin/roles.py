"""Access roles, and the role that each action on a saga, schedule or consumer group requires.

The CLI and the HTTP API share these tables, so that an action needs the same role and has the same
name in the audit log in both.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class Role(StrEnum):
    """Access level. Each role includes all roles listed before it.

    Roles are totally ordered, so there are no combinations to reason about.
    """

    READER = "reader"
    """Can view status, but no application data."""
    APP = "app"
    """Role for services."""
    OPERATOR = "operator"
    """Can also view application data and run actions that are always safe: retry, resume."""
    RESOLVER = "resolver"
    """Can also make irreversible decisions: resolve, forget, skip, compensate."""
    ADMIN = "admin"
    """Can also manage other users' access."""

    def includes(self, other: Role) -> bool:
        """Return whether this role grants everything that `other` does."""
        order = tuple(Role)
        return order.index(self) >= order.index(other)


class ActionRule(NamedTuple):
    """An action's name in the audit log, and the lowest role that may run it."""

    name: str
    role: Role


SAGA_RULES = {
    "start": ActionRule("start-saga", Role.APP),
    "send": ActionRule("send-event", Role.APP),
    "retry": ActionRule("retry-saga", Role.OPERATOR),
    "resume": ActionRule("resume-saga", Role.OPERATOR),
    "succeed": ActionRule("succeed-step", Role.RESOLVER),
    "fail": ActionRule("fail-step", Role.RESOLVER),
    "terminate": ActionRule("terminate-saga", Role.RESOLVER),
    "cancel": ActionRule("cancel-saga", Role.RESOLVER),
    "compensate": ActionRule("compensate-saga", Role.RESOLVER),
    "skip": ActionRule("skip-saga", Role.RESOLVER),
    "discard": ActionRule("discard-saga-rows", Role.RESOLVER),
}
"""The actions on one saga, by the verb of their command."""

BULK_SAGA_RULES = {
    verb: ActionRule(f"{verb}-sagas", SAGA_RULES[verb].role)
    for verb in ("retry", "resume", "cancel", "compensate")
}

SCHEDULE_RULES = {
    verb: ActionRule(f"{verb}-schedule", Role.OPERATOR)
    for verb in ("pause", "resume", "trigger", "remove")
}

CONSUMER_RULES = {
    "retry": ActionRule("retry-dead-letters", Role.OPERATOR),
    "discard": ActionRule("discard-dead-letters", Role.RESOLVER),
    "remove": ActionRule("remove-consumer-group", Role.RESOLVER),
}
