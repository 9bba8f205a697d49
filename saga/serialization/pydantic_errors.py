"""Record and rebuild pydantic's `ValidationError`, whose state is not in its attributes."""

from __future__ import annotations

import importlib
from contextlib import suppress
from typing import Any

from syncpoint.coordinator.passwords import is_secret

from .class_names import qualify
from .snapshot_reader import ErrorPartReader
from .snapshot_writer import ErrorPartWriter
from .snapshots import Snapshot, TextSnapshot
from .unrecorded import UnrecordedValue, UseReporter

_VALIDATION_ERROR = "pydantic_core._pydantic_core:ValidationError"


def is_validation_error(cls: type) -> bool:
    """Return whether this is the class of pydantic's validation errors."""
    return qualify(cls) == _VALIDATION_ERROR


def describe_validation_error(error: Any) -> str:
    """Return an error's messages without the inputs, which its `str` quotes."""
    lines = [f"{'.'.join(map(str, line['loc']))}: {line['msg']}" for line in error.errors()]
    return f"invalid {error.title}: {'; '.join(lines)}"


def write_validation_error(error: Any) -> Snapshot:
    """Record the title and the lines of an error, with the inputs that fit and are not secret."""
    hides_input = "input_type=" not in str(error)
    omitted = UnrecordedValue("…", "", None)
    lines = error.errors(include_url=False)
    state = {"title": error.title, "hides_input": hides_input, "lines": lines}
    for line in lines:
        if hides_input or any(map(is_secret, line["loc"])):
            line["input"] = omitted
        line["loc"] = [[part] for part in line["loc"]]  # a pair would be masked like a header
    if isinstance(snapshot := ErrorPartWriter(error).write(state), TextSnapshot):
        for line in lines:
            line["input"] = omitted
        snapshot = ErrorPartWriter(error).write(state)
    return snapshot


def read_validation_error(cls: Any, snapshot: Snapshot, report: UseReporter | None) -> Exception:
    """Rebuild an error that `write_validation_error` has recorded."""
    state = ErrorPartReader(report, is_printable=True).read(snapshot, "ValidationError")
    lines = [_to_line(cls, line) for line in state["lines"]]
    error: Exception = cls.from_exception_data(
        state["title"], lines, hide_input=state["hides_input"]
    )
    return error


def _to_line(cls: Any, recorded: dict[str, Any]) -> dict[str, Any]:
    line = {**recorded, "loc": tuple(part for (part,) in recorded["loc"])}
    message = str(line["msg"])
    with suppress(KeyError, TypeError):  # the type is not one of pydantic's own
        if cls.from_exception_data("", [line]).errors()[0]["msg"] == message:
            return line
    custom_error = importlib.import_module("pydantic_core").PydanticCustomError
    return {**line, "type": custom_error(line["type"], message, line.get("ctx"))}
