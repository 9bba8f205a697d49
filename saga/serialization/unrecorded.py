"""Placeholders for the parts of a declared error that the journal does not have.

Any use of one raises `ConfigurationError`, and is first reported to the saga function's runner,
which parks the saga even if the function catches the exception. Logging is no use: whether a logger
is enabled must not change the course of a saga.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NoReturn

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.frames import iter_frames

type UseReporter = Callable[[str], None]
"""Receives the reason for which a saga has to be parked."""

_LOGGING_FUNCTIONS = (
    *("logging.", "traceback.", "structlog.", "rich.", "loguru._logger._log"),
    *("sentry_sdk.utils.", "sentry_sdk.serializer.", "opentelemetry.sdk."),
    *("syncpoint.coordinator.sanitize.", "syncpoint.saga.serialization.exceptions.encode"),
    "syncpoint.saga.serialization.tracebacks.",
    "syncpoint.coordinator.runtime.retry.is_resource_exhaustion",
    "syncpoint.coordinator.runtime.log_setup.find_sqlstate",
)
"""Prefixes of functions that only describe an error. None of them wraps a saga function."""

_OPERATORS = (
    *("add", "sub", "mul", "truediv", "floordiv", "mod", "divmod", "pow"),
    *("and", "or", "xor", "lshift", "rshift"),
)
_SPECIAL_METHODS = (
    *("lt", "le", "gt", "ge", "len", "iter", "next", "reversed", "contains"),
    *("setitem", "delitem", "int", "float", "index", "round", "neg", "pos", "abs", "invert"),
    *("bytes", "buffer", "fspath", "enter", "exit", "aenter", "aexit", "aiter", "await"),
    *_OPERATORS,
    *(f"r{operator}" for operator in _OPERATORS),
)


class UnrecordedValue:
    """Placeholder for a value that was not recorded.

    Args:
        text: The text that a log shows.
        path: The expression that leads to the value, such as `SoldOut.order`.
        report: Set if the value belongs to a saga function.
        is_printable: Allow `str` and `repr`, which built-in code calls to print the error.
        stored: The stored form, for recording the value again.
    """

    def __init__(
        self,
        text: str,
        path: str,
        report: UseReporter | None,
        *,
        is_printable: bool = False,
        stored: object = None,
    ) -> None:
        self._text = text
        self._path = path
        self._report = report
        self._is_printable = is_printable
        self._stored = stored

    def __repr__(self) -> str:
        if self._is_printable or self._report is None or _is_printing_error():
            return self._text
        return self._answer_logger(self._text)

    def __format__(self, spec: str) -> str:
        if not spec and (self._report is None or _is_printing_error()):
            return self._text
        return self._answer_logger(self._text)

    def __getattr__(self, name: str) -> Any:
        # Libraries probe any object for their protocols.
        if name.startswith("__") or (name.startswith("_") and self._report is None):
            raise AttributeError(name)
        return self._get_part(f".{name}")

    def __getitem__(self, key: object) -> Any:
        return self._get_part(f"[{key!r}]")

    def __call__(self, *args: object, **options: object) -> Any:
        return self._get_part("()")

    def __bool__(self) -> bool:
        return bool(self._answer_logger(self._text))

    def __eq__(self, other: object) -> bool:
        return self._answer_logger(self is other)

    def __hash__(self) -> int:
        return self._answer_logger(0)

    def __copy__(self) -> UnrecordedValue:
        return self

    def __deepcopy__(self, memo: object) -> UnrecordedValue:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return UnrecordedValue, (self._text, self._path, None)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class that `isinstance` and `match` test."""
        return self._get_class()

    def _get_class(self) -> type:
        if self._report is not None and not _is_logging():
            self._reject()
        return type(self)

    def _get_part(self, suffix: str) -> UnrecordedValue:
        if not _is_logging():
            self._reject(suffix)
        path = self._path + suffix
        return UnrecordedValue(f"<{path}>", path, self._report)

    def _answer_logger[T](self, answer: T) -> T:
        if not _is_logging():
            self._reject()
        return answer

    def _reject(self, suffix: str = "") -> NoReturn:
        reason = _explain_use(self._path + suffix)
        if self._report is not None:
            self._report(reason)
        raise ConfigurationError(reason)


class UnrecordedCause(UnrecordedValue, Exception):
    """Placeholder for a `__cause__`, which has to be an exception."""

    __str__ = UnrecordedValue.__repr__

    @property
    def args(self) -> tuple[object, ...]:  # type: ignore[override]
        """The arguments were not recorded either."""
        return self._answer_logger((self._text,))


class EarlierText:
    """A value of which 0.9.0 or an earlier release recorded only the text.

    It behaves as it did there, so that a replay takes the branches of the first run.
    """

    def __init__(self, text: str, path: str) -> None:
        self._text = text
        self._path = path

    def __repr__(self) -> str:
        return self._text

    def __getattr__(self, name: str) -> NoReturn:
        path = object.__getattribute__(self, "_path")
        raise AttributeError(f"{path} has no {name!r}: an earlier release recorded only its text")


def create_placeholder_class(path: str) -> type[UnrecordedValue]:
    """Return a class named after a value, for the `TypeError` of built-in code such as `re`."""
    return type(f"<unrecorded {path}>", (UnrecordedValue,), {})


def explain_type_error(error: BaseException) -> str:
    """Return the reason to park a saga if built-in code has rejected a placeholder, or ""."""
    match = re.search("<unrecorded ([^>]+)", str(error)) if type(error) is TypeError else None
    return _explain_use(match[1]) if match else ""


def get_stored_form(value: object) -> object:
    """Return the stored form from which a placeholder was made, or None."""
    return vars(value)["_stored"] if issubclass(type(value), UnrecordedValue) else None


def _explain_use(path: str) -> str:
    return (
        f"{path} was used, but was not recorded with the declared error: it is secret, too large, "
        "or of a class that is not annotated or not loaded. Read it in the step, and raise an "
        "exception of your own with plain or annotated attributes"
    )


def _reject_use(self: UnrecordedValue, *args: object) -> NoReturn:
    if _is_logging():
        raise TypeError(f"{self._path} was not recorded")
    self._reject()


for _name in _SPECIAL_METHODS:
    setattr(UnrecordedValue, f"__{_name}__", _reject_use)


def _is_logging() -> bool:
    for frame in iter_frames():
        function = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        if function.startswith(_LOGGING_FUNCTIONS):
            return True
        if function.startswith("syncpoint.saga.replay."):
            break
    return False


def _is_printing_error() -> bool:
    return any(
        frame.f_code.co_name in ("__str__", "__repr__")
        and frame.f_globals.get("__name__") != __name__
        and issubclass(type(frame.f_locals.get("self")), BaseException)
        for frame in iter_frames()
    )
