"""Keeps the released names of internal attributes working.

A public class defines such names under `if not TYPE_CHECKING:`, so that editors do not offer them.
"""

from __future__ import annotations

from functools import reduce
from operator import attrgetter


def alias_attribute(path: str) -> property:
    """Return a property that reads, assigns and deletes an attribute, such as `_registry.steps`."""
    *parents, name = path.split(".")
    return property(
        attrgetter(path),
        lambda instance, value: setattr(reduce(getattr, parents, instance), name, value),
        lambda instance: delattr(reduce(getattr, parents, instance), name),
        doc=f"Alias of `{path}`.",
    )
