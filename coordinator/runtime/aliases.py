"""Keeps the released names of internal attributes working.

A public class defines such names under `if not TYPE_CHECKING:`, so that editors do not offer them.
"""

from __future__ import annotations

from operator import attrgetter


def alias_attribute(name: str) -> property:
    """Return a property that reads, assigns and deletes the instance attribute `name`."""
    return property(
        attrgetter(name),
        lambda instance, value: setattr(instance, name, value),
        lambda instance: delattr(instance, name),
        doc=f"Alias of `{name}`.",
    )
