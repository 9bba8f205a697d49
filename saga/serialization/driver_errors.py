"""Record the diagnostics of PostgreSQL's drivers, which keep them in memory that libpq owns."""

from __future__ import annotations

import sys
from typing import Any

from .class_names import derive_class, has_base, qualify

_PSYCOPG2_ERROR = "psycopg2:Error"
_PSYCOPG2_ATTRIBUTES = ("pgcode", "pgerror", "cursor", "diag")
_writable_classes: dict[type, type[Any]] = {}


def read_diagnostics(error: Any) -> dict[str, object]:
    """Return the attributes with which the copy of a driver's error has its `diag`."""
    if has_base(type(error), _PSYCOPG2_ERROR):
        return {"diag": error.diag}
    result = vars(error).get("_info")
    if has_base(type(error), "psycopg:Error") and hasattr(type(result), "error_field"):
        # psycopg also accepts a dictionary, as it does after pickling.
        fields = sys.modules["psycopg.pq"].DiagnosticField
        values = {int(field): result.error_field(field) for field in fields}
        return {"_info": {field: value for field, value in values.items() if value is not None}}
    return {}


def list_diagnostic_names(value: object) -> list[str]:
    """Return the names of the fields if this is the `diag` of a psycopg2 error."""
    if qualify(type(value)) != "psycopg2.extensions:Diagnostics":
        return []
    return [name for name in dir(value) if not name.startswith("_")]


def list_read_only_names(cls: type) -> tuple[str, ...]:
    """Return the attributes of an error that only its driver can set."""
    return _PSYCOPG2_ATTRIBUTES if has_base(cls, _PSYCOPG2_ERROR) else ()


def get_writable_class[E: BaseException](cls: type[E]) -> type[E]:
    """Return the class, or a subclass of the same name if it has read-only attributes."""
    if list_read_only_names(cls) and cls not in _writable_classes:
        _writable_classes[cls] = derive_class([cls], dict.fromkeys(list_read_only_names(cls)))
    return _writable_classes.get(cls, cls)
