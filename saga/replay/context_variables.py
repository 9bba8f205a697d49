"""Record the `contextvars` variables of a saga, and restore them wherever its code runs.

The start record holds the caller's values of the declared variables. A `StepStarted` event holds
the changes that the saga function had made when it called the step, because a saga that is being
compensated is not replayed. An undeclared variable may hold a secret, so it is never
recorded. If it is the application's, the saga or the step does not start.

The `decimal` context is recorded in the same way if it differs from `decimal.DefaultContext`.
"""

from __future__ import annotations

import decimal
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from operator import attrgetter
from typing import Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.values.stored import normalize_prefix, secrets_and_extras

from ..core.model import ContextValue, StepId, StepStarted
from ..serialization.values import MAX_VALUE_BYTES, RecordedValueCodec, SagaValueTooLarge, digest
from .variable_owners import VariableOwners

logger = logging.getLogger("syncpoint.sagas")

FRAMEWORK_PREFIXES = (
    "apsw.",
    "asgiref.",
    "flask.",
    "numpy.",
    "quart.",
    "structlog_",
    "syncpoint.",
    "syncpoint_",
    "werkzeug.",
)
FRAMEWORK_NAMES = frozenset(
    {
        "_ASYNC_CALLING_STACK",  # structlog
        "_ASYNC_CALLING_THREAD",  # structlog
        "_generic_recursion_cache",  # pydantic
        "_warnings_context",  # warnings
        "async_single_thread_context",  # asgiref
        "client_init_debug",  # Sentry
        "current_allocator",  # NumPy
        "current_async_library_cvar",  # sniffio
        "datadog_contextvar",  # ddtrace
        "deadlock_context",  # asgiref
        "decimal_context",  # decimal in pure Python
        "fastapi_effective_route_context",  # FastAPI
        "isolation_scope",  # Sentry
        "loguru_context",  # Loguru
        "thread_sensitive_context",  # asgiref
    }
)
"""Variables that libraries set for their own use. They need no search for their owner."""
FRAMEWORK_VALUE_MODULES = ("decimal", "opentelemetry.", "sentry_sdk.")
COMMON_NAMES = frozenset({"current_context", "current_scope"})
"""Names that applications use too. The type of the value tells whether a library has set one."""

DECIMAL_CONTEXT = "decimal.getcontext()"
"""The name under which the `decimal` context is recorded."""
_DECIMAL_OPTIONS = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")

MAX_WARNINGS = 1000
"""Bounds the memory and the log output of a program that generates variable names."""

_FIXES = (
    "Declare it with sagas.context_variable(variable, type), or if steps do not need it, call "
    "sagas.ignore_context_variable({name!r})"
)
_LOST = (
    "saga {saga} had set the context variable {variable!r}, undeclared, in another process; the "
    "value was not recorded, so a step or compensation runs here without it"
)
_DECLARED_LATER = (
    "saga {saga} was started by a process that did not declare the context variable {variable!r}; "
    "it continues without the caller's value"
)

RecordedContext = Mapping[str, ContextValue]


class _Declaration(msgspec.Struct, frozen=True):
    variable: ContextVar[Any]
    codec: RecordedValueCodec
    compare: bool

    def encode(self, context: Context) -> bytes | None:
        return self.codec.encode(context[self.variable]) if self.variable in context else None

    def convert(self, data: bytes) -> bytes:
        """Drop the fields of another service's value that are not defined here."""
        with suppress(TransactionError):  # restoring the value reports it
            return self.codec.encode(self.codec.decode(data, ignore_unknown=True))
        return data


class _StepChanges(msgspec.Struct, frozen=True, array_like=True):
    """Content of `StepStarted.context`: the changed values of declared variables.

    `undeclared` lists the undeclared variables with which a step started, up to release 0.9.0.
    """

    values: dict[str, bytes]
    undeclared: list[str]


class _CallSite(msgspec.Struct, frozen=True):
    """The variables that the saga function had changed when it called a step in this process."""

    values: dict[str, bytes]
    undeclared: dict[ContextVar[Any], Any]


_changes_decoder = msgspec.msgpack.Decoder(_StepChanges)


class ContextVariables:
    """The context variables that one `Sagas` object declares or ignores."""

    def __init__(self, list_code: Callable[[], Iterable[object]] = tuple) -> None:
        """See `VariableOwners` for `list_code`."""
        self._owners = VariableOwners(list_code)
        self.declared: dict[str, _Declaration] = {}
        self._variables: set[ContextVar[Any]] = set()
        self._ignored: set[str] = set()
        self._warned: set[tuple[str, str, str]] = set()

    def declare(self, variable: ContextVar[Any], kind: Any, compare: bool) -> None:
        """Add a variable; see `Sagas.context_variable`."""
        if not isinstance(variable, ContextVar):
            raise ConfigurationError(
                f"sagas.context_variable({variable!r:.80}): pass the ContextVar object itself"
            )
        name = variable.name
        if name in self.declared and variable not in self._variables:
            raise ConfigurationError(
                f"two context variables are named {name!r}, and the journal identifies them by "
                "name: rename one"
            )
        codec = RecordedValueCodec(kind, f"context variable {name!r}")
        self.declared[name] = _Declaration(variable, codec, compare)
        self._variables.add(variable)

    def ignore(self, variable: ContextVar[Any] | str) -> None:
        """Allow a variable to be undeclared; see `Sagas.ignore_context_variable`."""
        if not isinstance(variable, ContextVar | str):
            raise ConfigurationError(
                f"sagas.ignore_context_variable({variable!r:.80}): pass a ContextVar or its name"
            )
        self._ignored.add(variable if isinstance(variable, str) else variable.name)

    def record(self, saga: str) -> dict[str, ContextValue]:
        """Encode the caller's declared variables for a start record.

        Raises:
            ConfigurationError: One of the application's variables is set but not declared.
            TransactionError: A value does not fit its declared type, or is too large.
        """
        context = copy_context()
        if name := self.find_rejected(context):
            raise ConfigurationError(
                f"saga {saga} was not started: the undeclared context variable {name!r} is set, "
                f"and its steps would not see that value. {_FIXES.format(name=name)}"
            )
        recorded = {}
        for name, declaration in self.declared.items():
            data = declaration.encode(context)
            if not declaration.compare:
                fingerprint = None
            elif data is None or _has_default_value(declaration.variable, context):
                fingerprint = ""
            else:
                fingerprint = digest(declaration.codec.decode(data))
            recorded[name] = ContextValue(data, fingerprint)
        settings = context.run(decimal.getcontext)
        if _get_decimal_settings(settings) != _get_decimal_settings(decimal.DefaultContext):
            recorded[DECIMAL_CONTEXT] = ContextValue(_encode_decimal(settings), None)
        size = sum(len(entry.value or b"") for entry in recorded.values())
        _check_size(size, f"the context variables of saga {saga}")
        return recorded

    def find_rejected(self, context: Context) -> str:
        """Return the name of an undeclared variable of the application in `context`, or ""."""
        undeclared = self.find_undeclared(context)
        names = self._owners.select_own(undeclared) if undeclared else []
        return (names[0] or "without a name") if names else ""

    def find_undeclared(self, context: Context) -> dict[ContextVar[Any], Any]:
        """Return the variables in `context` that are neither declared nor ignored."""
        return {
            variable: value
            for variable, value in context.items()
            if variable not in self._variables
            and variable.name not in self._ignored
            and variable.name not in FRAMEWORK_NAMES
            and not variable.name.startswith(FRAMEWORK_PREFIXES)
            and not (
                variable.name in COMMON_NAMES
                and type(value).__module__.startswith(FRAMEWORK_VALUE_MODULES)
            )
            and not _has_default_value(variable, context)
        }

    def restore(self, values: Mapping[str, bytes]) -> None:
        """Set variables in the current context to newly decoded copies of `values`.

        Raises:
            TransactionError: A variable is not declared here, or its value does not fit its type.
        """
        for name, data in values.items():
            if name == DECIMAL_CONTEXT:
                decimal.setcontext(_decode_decimal(data))
                continue
            declaration = self.declared.get(name)
            if declaration is None:
                raise TransactionError(
                    f"the saga has recorded the context variable {name!r}, which this process "
                    f"does not declare: add sagas.context_variable({name}, type)"
                )
            declaration.variable.set(declaration.codec.decode(data))

    def emit_once(self, message: str, *, saga: str, variable: str) -> None:
        """Log `message` once for this saga function and variable."""
        key = message, saga, variable
        if key in self._warned or variable in self._ignored or len(self._warned) >= MAX_WARNINGS:
            return
        self._warned.add(key)
        emit(logger, logging.WARNING, "context-missing", message, saga=saga, variable=variable)


class SagaContext:
    """The context variables of one saga run in this process."""

    def __init__(self, variables: ContextVariables, saga: str, recorded: RecordedContext) -> None:
        self._variables = variables
        self._saga = saga
        self._recorded = recorded
        self._initial = {
            name: normalize_prefix(entry.value)
            for name, entry in recorded.items()
            if entry.value is not None
        }
        for name, entry in recorded.items():
            if entry.optional is not None and name in variables.declared:
                self._initial[name] = variables.declared[name].convert(entry.optional)
        self._call_sites: dict[StepId, _CallSite] = {}

    def create(self) -> Context:
        """Return a new context for the saga function, with the values recorded at the start.

        Raises:
            TransactionError: This process cannot restore the values.
        """
        context = Context()
        if self._initial:
            context.run(self._variables.restore, self._initial)
        return context

    def check(self, steps: Iterable[StepStarted] = ()) -> None:
        """Raise `TransactionError` unless the start's and the steps' values can be restored."""
        context = self.create()
        for started in steps:
            if started.context:
                changes = _changes_decoder.decode(started.context)
                context.run(self._variables.restore, changes.values)

    def warn_if_incomplete(self) -> None:
        """Report the variables that are declared here but were not where the saga started."""
        for name in self._variables.declared.keys() - self._recorded.keys():
            self._variables.emit_once(_DECLARED_LATER, saga=self._saga, variable=name)

    def explain_undeclared(self, step: str, context: Context) -> str:
        """Return why a step that is called in `context` must not start, or an empty string."""
        name = self._variables.find_rejected(context) if context else ""
        return name and (
            f"the saga function calls {step} with the undeclared context variable {name!r} set, "
            f"whose value a restart would lose. {_FIXES.format(name=name)}"
        )

    def capture(self, step: StepId, arguments: bytes, context: Context) -> bytes:
        """Encode how `context`, in which `step` is called, differs from the saga's start.

        Returns:
            The value for `StepStarted.context`; empty if nothing differs.

        Raises:
            TransactionError: A value does not fit its declared type, or is too large.
        """
        if not context:
            return b""
        values = {
            name: data
            for name, declaration in self._variables.declared.items()
            if (data := declaration.encode(context)) is not None and data != self._initial.get(name)
        }
        settings = _encode_decimal(context.copy().run(decimal.getcontext))
        initial = self._initial.get(DECIMAL_CONTEXT) or _encode_decimal(decimal.DefaultContext)
        if settings != initial:
            values[DECIMAL_CONTEXT] = settings
        undeclared = self._variables.find_undeclared(context)
        if not values and not undeclared:
            return b""
        if values:
            size = len(arguments) + sum(map(len, values.values()))
            _check_size(size, f"the arguments and changed context variables of step {step}")
        self._call_sites[step] = _CallSite(values, undeclared)
        return msgspec.msgpack.encode(_StepChanges(values, [])) if values else b""

    def enter_step(self, started: StepStarted) -> None:
        """Set the variables for a step or its compensation in the current, empty context.

        Raises:
            TransactionError: This process cannot restore the values.
        """
        if not (self._initial or self._call_sites or started.context):
            return
        changes = _StepChanges({}, [])
        if started.context:
            changes = _changes_decoder.decode(started.context)
        call_site = self._call_sites.get(started.step) or _CallSite({}, {})
        for variable, value in call_site.undeclared.items():
            variable.set(value)
        # The call site's values matter if the step was recorded before a variable was declared.
        self._variables.restore(self._initial | call_site.values | changes.values)
        available = {variable.name for variable in call_site.undeclared} | call_site.values.keys()
        for name in set(changes.undeclared) - available:
            self._variables.emit_once(_LOST, saga=self._saga, variable=name)


def find_conflict(stored: RecordedContext, requested: RecordedContext) -> str | None:
    """Return the name of a compared variable that differs between two starts of one saga id."""
    for name, entry in requested.items():
        previous = stored.get(name)
        if previous is None or previous.digest is None or entry.digest is None:
            continue
        if previous.digest != entry.digest:
            return name
        old = previous.value or previous.optional
        new = entry.value or entry.optional
        if old and new and secrets_and_extras(old) != secrets_and_extras(new):  # not in digests
            return name
    return None


def as_optional(recorded: RecordedContext) -> dict[str, ContextValue]:
    """Return the values for another service, which need not declare the caller's variables."""
    return {name: ContextValue(None, entry.digest, entry.value) for name, entry in recorded.items()}


def without_values(recorded: RecordedContext) -> dict[str, ContextValue]:
    """Return only the digests, which are retained with the id of a purged saga."""
    return {name: ContextValue(None, entry.digest) for name, entry in recorded.items()}


_get_decimal_settings = attrgetter(*_DECIMAL_OPTIONS, "traps")


def _encode_decimal(context: decimal.Context) -> bytes:
    """Encode the settings of a `decimal` context. Its flags are results, and are omitted."""
    traps = sorted(signal.__name__ for signal, is_set in context.traps.items() if is_set)
    return msgspec.json.encode([{name: getattr(context, name) for name in _DECIMAL_OPTIONS}, traps])


def _decode_decimal(data: bytes) -> decimal.Context:
    options, traps = msgspec.json.decode(data)
    return decimal.Context(**options, flags=[], traps=[getattr(decimal, name) for name in traps])


def _check_size(size: int, subject: str) -> None:
    if size > MAX_VALUE_BYTES:
        raise SagaValueTooLarge(
            f"{subject} have {size} bytes, and a saga records at most {MAX_VALUE_BYTES}: keep an "
            "id in the variable and read the rest by it"
        )


def _has_default_value(variable: ContextVar[Any], context: Context) -> bool:
    try:
        default = Context().run(variable.get)
    except LookupError:
        return False
    value = context[variable]
    # Only built-in scalars are compared, since `==` on other objects can run arbitrary code.
    is_scalar = type(value) is type(default) and type(value) in (str, int, float, bytes)
    return value is default or (is_scalar and value == default)
