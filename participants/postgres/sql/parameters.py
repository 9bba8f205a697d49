"""Encode the parameters of Syncpoint's statements on an application's connection. No I/O.

Every value is sent as `bytea`, and converted by the server. So it does not depend on the client
encoding or on any setting for string constants, and a driver needs to handle only one type.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache

from syncpoint.coordinator.stores.postgresql.quoting import (
    bytea_to_text,
    hex_bytea,
    quote_array_element,
)

Parameter = bytes | str | int | list[str] | list[bytes | None] | None
"""A list becomes a `text[]` if it contains a string, and otherwise a `bytea[]`."""
_SCALARS: frozenset[type] = frozenset((bytes, str, int))


def bind_parameters(
    statement: str, parameters: Sequence[Parameter], placeholder: str
) -> tuple[str, list[bytes]]:
    """Rewrite each `%s` for a driver, and return the statement with the values to bind.

    Args:
        placeholder: The driver's notation, in which `{}` stands for the parameter's number.
    """
    kinds = tuple(map(type, parameters))
    if _SCALARS.issuperset(kinds):  # the usual case, whose statement does not depend on the values
        scalars = [each if isinstance(each, bytes) else str(each).encode() for each in parameters]
        return _rewrite_for_scalars(statement, kinds, placeholder), scalars
    return _bind(statement, parameters, placeholder)


@lru_cache(maxsize=256)
def _rewrite_for_scalars(statement: str, kinds: tuple[type, ...], placeholder: str) -> str:
    return _bind(statement, [kind() for kind in kinds], placeholder)[0]


def _bind(
    statement: str, parameters: Sequence[Parameter], placeholder: str
) -> tuple[str, list[bytes]]:
    values: list[bytes] = []

    def bind(value: bytes) -> str:
        values.append(value)
        return f"{placeholder.format(len(values))}::bytea"

    return _substitute(statement, parameters, bind), values


def inline_parameters(statement: str, parameters: Sequence[Parameter]) -> str:
    """Replace each `%s` by a hexadecimal literal, for a driver that cannot bind values."""
    return _substitute(statement, parameters, hex_bytea)


def _substitute(
    statement: str, parameters: Sequence[Parameter], format_bytes: Callable[[bytes], str]
) -> str:
    if not parameters:  # as in psycopg, `%` is then an ordinary character
        return statement
    first, *parts = statement.split("%s")
    pairs = zip(parameters, parts, strict=True)
    return first + "".join(_format_value(value, format_bytes) + part for value, part in pairs)


def _format_value(value: Parameter, format_bytes: Callable[[bytes], str]) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return format_bytes(value)
    if isinstance(value, int):
        return _format_value(str(int(value)), format_bytes) + "::bigint"
    if isinstance(value, str):
        return bytea_to_text(format_bytes(value.encode()))
    # An array is one parameter, since asyncpg allows only 32,767 in a statement.
    if texts := [quote_array_element(element) for element in value if isinstance(element, str)]:
        return _format_value("{" + ",".join(texts) + "}", format_bytes) + "::text[]"
    # In an array constant, the meaning of NULL would depend on the setting `array_nulls`.
    digits = [f"\\x{element.hex()}" if isinstance(element, bytes) else "-" for element in value]
    return f"string_to_array({_format_value(','.join(digits), format_bytes)}, ',', '-')::bytea[]"
