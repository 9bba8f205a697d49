"""The stored form of the parts of a declared error that plain JSON and annotations do not restore.

`snapshot_writer` records them, and `snapshot_reader` restores them.
"""

from __future__ import annotations

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec

SCALAR_TYPES: dict[str, type] = {
    cls.__name__: cls for cls in (bytes, Decimal, UUID, datetime, date, time, timedelta)
}
COLLECTION_TYPES: dict[str, type] = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}


class _Node(msgspec.Struct, array_like=True):
    """Base class of the snapshots that are not JSON scalars. `cls` is a qualified name."""


class TextSnapshot(_Node, tag="text"):
    """A value that was not recorded, with masked text for logs."""

    text: str


class ScalarSnapshot(_Node, tag="scalar"):
    """A value of one of the `SCALAR_TYPES`."""

    kind: str
    value: str


class CollectionSnapshot(_Node, tag="items"):
    """A value of one of the `COLLECTION_TYPES`."""

    kind: str
    items: list[Snapshot]


class DictSnapshot(_Node, tag="dict"):
    """A dictionary."""

    pairs: list[tuple[Snapshot, Snapshot]]


class EnumSnapshot(_Node, tag="enum"):
    """A member of an enum by its name, or flags by their value."""

    cls: str
    member: str | int


class ClassSnapshot(_Node, tag="class"):
    """A class, such as the model that an error is about."""

    cls: str


class StringSnapshot(_Node, tag="str"):
    """An instance of a subclass of `str`, such as a message with a code."""

    cls: str
    value: str
    attributes: dict[str, Snapshot]


class ErrorSnapshot(_Node, tag="error"):
    """An exception within the declared one."""

    cls: str
    args: list[Snapshot]
    attributes: dict[str, Snapshot]


class EnclosingError(_Node, tag="enclosing"):
    """A reference to an exception that contains this value; 0 is the innermost."""

    level: int


class CallSnapshot(_Node, tag="call"):
    """A method without arguments, with its result or its exception."""

    outcome: Snapshot
    raises: bool


class ObjectSnapshot(_Node, tag="object"):
    """The commonly read attributes of any other object, such as an HTTP response.

    Attributes:
        text: Its `str`.
        absent: Attributes that it is known to lack.
        items: Its content, if it is a mapping.
        ignores_case: The mapping's keys are case-insensitive.
    """

    cls: str
    text: str | TextSnapshot
    is_true: bool
    attributes: dict[str, Snapshot]
    absent: list[str]
    items: DictSnapshot | None
    ignores_case: bool


type Snapshot = (
    bool
    | int
    | float
    | str
    | TextSnapshot
    | ScalarSnapshot
    | CollectionSnapshot
    | DictSnapshot
    | EnumSnapshot
    | ClassSnapshot
    | StringSnapshot
    | ErrorSnapshot
    | EnclosingError
    | CallSnapshot
    | ObjectSnapshot
    | None
)
