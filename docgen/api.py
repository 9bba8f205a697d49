"""A Griffe extension that limits the API reference to what applications use."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

import griffe

from syncpoint.coordinator import participant
from syncpoint.coordinator.config import FORMER_SETTING_NAMES

API_PAGES = Path(__file__).parents[1] / "docs/reference/api"

_RECORDED_FUNCTION = {
    *("KIND", "instances", "replaced_by", "parameters", "result", "errors", "bind", "check"),
    *("self_arguments", "check_not_replaced", "qualified_name", "hints", "resolve_hints"),
}

INTERNAL = {
    "Settings": set(FORMER_SETTING_NAMES.values()),
    "Coordinator": {"engine", "options", "lock_times", "refuse_lock", "companions", "measures"},
    "GlobalTransaction": {
        *("let_id_out", "log_id", "has_ended", "is_doomed", "is_left", "belongs_to", "doom"),
        *("refuse_unless_of", "attach", "start_saga", "run", "admit", "enlist", "commit", "outer"),
        *("conclude", "expire_at_the_deadline", "expired", "note_outcome", "token", "waits_end"),
        *("was_joined", "look_for_waits", "waits", "why_late", "name_lock", "guarding"),
        *("locked_names", "doom_by_lock", "keys_kept_since_ms", "abort_former_holder"),
        *("has_external_connection", "has_branches"),
    },
    "Lock": {"held", "lose", "is_for", "log_id", "ttl_ms"},
    "LockHandle": {"coordinator", "guards_all", "held", "lose", "ttl_ms"},
    "SagaLock": {"coordinator", "guards_all", "held", "lose", "ttl_ms"},
    "BlockingCoordinator": {"engine"},
    "StepFunction": _RECORDED_FUNCTION | {"options", "policy", "compensator", "bind_compensation"},
    "SagaFunction": _RECORDED_FUNCTION | {"timeout", "undeclared_errors"},
    "SagaClock": {"call_at", "dated", "pause", "ring_at"},
    "Batch": {"append_record", "give_away", "build"},
    "Sagas": {"opened", "closing", "died", "engine", "start", "wait", "blocking", "check"}
    | {"functions", "running", "services", "go_by"},
    "Consumer": {"assigned", "revoked"},
    "Kafka": {"cluster", "outbox"},
    "PostgreSQL": {"barriers", "fences", "pool_size", "commit_carrying_at_once", "schemas"}
    | {"pool_limits"},
    "Services": {"transaction_for", "begin"},
    "Participant": {"functions", "links"},
    "Transport": {"handle_async_request", "aclose"},
    "BlockingTransport": {"handle_request", "close"},
}
"""Internal members that have no leading underscore because other modules use them."""
INTERNAL["AsyncLock"] = INTERNAL["BlockingLock"] = INTERNAL["Lock"]


PARTICIPANT_METHODS = {
    name
    for interface in vars(participant).values()
    if isinstance(interface, type) and getattr(interface, "_is_protocol", False)
    for name in vars(interface)
    if not name.startswith("_") and name != "name"
}
"""The participant methods that only the coordinator calls."""

NOT_INSTANTIATED = {"GlobalTransaction", "Lock", "Crash", "Fault", "EnlistmentHandle"}
NOT_INSTANTIATED |= {"StepFunction", "SagaFunction", "SagaInvocation", "Handle", "BarrierBlock"}
NOT_INSTANTIATED |= {"AsyncLock", "BlockingLock", "Batch", "LRABarrier", "MySQLConnection"}
NOT_INSTANTIATED |= {"MySQLCursor", "BlockingMySQLConnection", "BlockingMySQLCursor", "Limit"}
"""Classes whose constructors are internal."""


RECORD_BASES = {"Struct", "NamedTuple", "Enum", "StrEnum"}
"""Base classes whose fields are shown even without a docstring."""


LEADING = {
    "syncpoint": ["Coordinator", "GlobalTransaction", "Sagas", "Lock", "Settings"],
    "syncpoint.kafka": ["Kafka"],
    "syncpoint.lra": ["Participant", "LRAMiddleware", "WSGILRAMiddleware"],
    "syncpoint.schema": ["schema_statements"],
    "syncpoint.adapter": ["Participant"],
}
"""The names that open a module's page. Other names follow, and exceptions come last."""


class PublicAPI(griffe.Extension):
    """Orders a module's names, removes internal members, and makes fields visible.

    Only objects with a docstring are rendered, which leaves out the aliases for earlier releases.
    """

    def on_module(self, *, mod: griffe.Module, **_: Any) -> None:
        if mod.exports and (API_PAGES / f"{mod.path}.md").exists():
            mod.exports = _order_exports(mod.path)

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        if cls.name == "AnswerLost":  # documented under its current name, `ResponseLost`
            cls.docstring = None
        _expand_static_methods(cls)
        hidden = set(INTERNAL.get(cls.name, ()))
        if cls.name in NOT_INSTANTIATED:
            hidden.add("__init__")
        if {"prepare", "recover"} <= cls.members.keys() and cls.name != "Participant":
            hidden |= PARTICIPANT_METHODS
        for owner in (cls, *cls.mro()) if hidden else ():
            for name in hidden & owner.members.keys():
                owner.del_member(name)

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        if attr.docstring is None and any(
            str(base).rpartition(".")[2] in RECORD_BASES
            for base in getattr(attr.parent, "bases", ())
        ):
            attr.docstring = griffe.Docstring("", parent=attr)


def _order_exports(path: str) -> list[str]:
    module = import_module(path)
    leading = LEADING.get(path, [])

    def is_exception(name: str) -> bool:
        value = getattr(module, name)
        return isinstance(value, type) and issubclass(value, BaseException)

    others = (name for name in module.__all__ if name not in leading)
    return [*leading, *sorted(others, key=is_exception)]


def _expand_static_methods(cls: griffe.Class) -> None:
    """Document `name = staticmethod(function)` as that function."""
    for name, member in list(cls.members.items()):
        value = member.value if isinstance(member, griffe.Attribute) else None
        if isinstance(value, griffe.ExprCall) and str(value.function) == "staticmethod":
            function = cls.modules_collection[value.arguments[0].canonical_path]
            method = griffe.Function(
                name,
                parameters=function.parameters,
                returns=function.returns,
                docstring=function.docstring,
                lineno=member.lineno,
            )
            method.labels = function.labels | {"staticmethod"}
            cls.set_member(name, method)
