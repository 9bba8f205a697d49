"""Store journal events so that an older release either reads them correctly or stops.

Releases up to 0.4.0 ignore `StepStarted.key`, and would call the step under another key. Its
arguments are therefore stored in a field that they lack. They can still replay the step, but can
call neither it nor its compensation.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.values.stored import EXACT

from ..core.model import CHILD_STEP_PREFIX, AttemptFailed, ChildLinked, JournalEvent, StepStarted

_MOVED_ARGUMENTS = b'"needs Syncpoint 0.5.0"'
_MOVED_CHILD_ARGUMENTS = b'{"needs_syncpoint_0_5_0":true}'
"""0.4.0 passes a child's arguments on undecoded, but leaves a saga with an unknown parameter."""


def to_stored_event(event: JournalEvent) -> JournalEvent | tuple[object, ...]:
    """Omit the unused fields that older releases lack, and move a keyed step's arguments."""
    if isinstance(event, ChildLinked) and not event.key:  # as 0.6.0 stores it
        return event.__struct_config__.tag, *msgspec.structs.astuple(event)[:-1]
    if isinstance(event, AttemptFailed) and not event.is_outage:  # as 0.5.0 stores it
        return event.__struct_config__.tag, *msgspec.structs.astuple(event)[:-1]
    if not isinstance(event, StepStarted):
        return event
    # `omit_defaults` ignores arrays.
    kind = event.kind if event.kind.parks_after else msgspec.structs.astuple(event.kind)[:-1]
    if not event.key:
        return replace(event, kind=kind)
    is_child_call = event.name.startswith(CHILD_STEP_PREFIX)
    placeholder = _MOVED_CHILD_ARGUMENTS if is_child_call else _MOVED_ARGUMENTS
    return replace(event, kind=kind, arguments=placeholder, moved_arguments=event.arguments)


def restore_arguments(event: JournalEvent) -> JournalEvent:
    """Put back the arguments that `to_stored_event` moved."""
    if not (isinstance(event, StepStarted) and event.key):
        return event
    return replace(event, arguments=event.moved_arguments, moved_arguments=b"")


def holds_exact_value(parts: tuple[object, ...]) -> bool:
    """Return whether events or their fields have a value that 0.2.0 would misread."""
    return any(
        part.startswith(EXACT)
        if isinstance(part, bytes)
        else isinstance(part, msgspec.Struct) and holds_exact_value(msgspec.structs.astuple(part))
        for part in parts
    )
