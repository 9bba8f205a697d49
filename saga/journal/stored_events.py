"""The stored form of journal events, where it differs from the model.

Unused fields at the end of an event are omitted. A step with a `key` has its arguments in
`moved_arguments`, and a placeholder in `arguments`.
"""

from __future__ import annotations

from functools import cache

import msgspec
from msgspec.structs import astuple, replace

from ..core.model import (
    CHILD_STEP_PREFIX,
    AttemptFailed,
    ChildEnded,
    ChildLinked,
    JournalEvent,
    StepStarted,
)

_MOVED_ARGUMENTS = b'"needs Syncpoint 0.5.0"'
_MOVED_CHILD_ARGUMENTS = b'{"needs_syncpoint_0_5_0":true}'


def to_stored_event(event: JournalEvent) -> JournalEvent | tuple[object, ...]:
    """Omit the unused fields at the end, and move a keyed step's arguments."""
    if isinstance(event, ChildLinked):
        return omit_defaults_after(event, "detached")
    if isinstance(event, ChildEnded):
        return omit_defaults_after(event, "skipped")
    if isinstance(event, AttemptFailed):
        return omit_defaults_after(event, "not_before_ms")
    if not isinstance(event, StepStarted):
        return event
    kind = omit_defaults_after(event.kind, "resource")
    if not event.key:
        return replace(event, kind=kind)
    is_child_call = event.name.startswith(CHILD_STEP_PREFIX)
    placeholder = _MOVED_CHILD_ARGUMENTS if is_child_call else _MOVED_ARGUMENTS
    return replace(event, kind=kind, arguments=placeholder, moved_arguments=event.arguments)


def omit_defaults_after[StructT: msgspec.Struct](
    struct: StructT, field: str
) -> StructT | tuple[object, ...]:
    """Return the stored array up to `field` if all later fields have their defaults, or `struct`.

    msgspec's `omit_defaults` ignores arrays.
    """
    tag, count, defaults = _split_fields(type(struct), field)
    values = astuple(struct)
    return tag + values[:count] if values[count:] == defaults else struct


@cache
def _split_fields(
    cls: type[msgspec.Struct], field: str
) -> tuple[tuple[object, ...], int, tuple[object, ...]]:
    """Return the tag, if any, the number of fields up to `field`, and the later defaults."""
    tag = cls.__struct_config__.tag
    count = cls.__struct_fields__.index(field) + 1
    defaults = tuple(
        later.default if later.default_factory is msgspec.NODEFAULT else later.default_factory()
        for later in msgspec.structs.fields(cls)[count:]
    )
    return () if tag is None else (tag,), count, defaults


def restore_arguments(event: JournalEvent) -> JournalEvent:
    """Put back the arguments that `to_stored_event` moved."""
    if not (isinstance(event, StepStarted) and event.key):
        return event
    return replace(event, arguments=event.moved_arguments, moved_arguments=b"")
