"""Prints the names that the manual of a Syncpoint version shows, each with its members, as JSON.

A standalone program. The version and the package `docgen` of its commit must be on the path.
"""

from __future__ import annotations

import inspect
import json
from typing import Any

import griffe
import surface

from docgen.api import API_PAGES, PublicAPI

IN_OTHER_PAGES = {
    "syncpoint.coordinator.metrics:Metrics",
    "syncpoint.coordinator.tracing:install",
    "syncpoint.coordinator.transaction.context:current",
    "syncpoint.participants.postgres.embedded:EmbeddedServer",
    "syncpoint.testing.fixtures:syncpoint_app",
    "syncpoint.testing.fixtures:syncpoint_coordinator",
}
"""The names that the manual describes outside the pages of the modules."""
MEMBERS_IN_OTHER_PAGES = {"GlobalTransaction": {"enlist"}}


def list_members(package: griffe.Module, value: Any) -> list[str]:
    """Return the members of a class that have a docstring, or an entry in that of the class."""
    if not inspect.isclass(value) or not value.__module__.startswith("syncpoint"):
        return []
    cls = package.modules_collection[f"{value.__module__}.{value.__qualname__}"]
    names = {name for name, member in cls.all_members.items() if member.has_docstring}
    for owner in (cls, *cls.mro()):
        for section in owner.docstring.parse("google", warnings=False) if owner.docstring else ():
            # An exception keeps its arguments as attributes.
            is_kept = section.kind.value == "parameters" and issubclass(value, BaseException)
            if is_kept or section.kind.value == "attributes":
                names |= {entry.name for entry in section.value}
    return sorted(names | MEMBERS_IN_OTHER_PAGES.get(cls.name, set()))


def main() -> None:
    package = griffe.load("syncpoint", extensions=griffe.load_extensions(PublicAPI()))
    exports = surface.discover(page.stem for page in sorted(API_PAGES.glob("syncpoint*.md")))
    shown = [
        path for path in exports if package.modules_collection[path.replace(":", ".")].has_docstring
    ]
    objects = surface.resolve([*shown, *sorted(IN_OTHER_PAGES)])
    parts = {"names": objects, "returned": surface.find_returned_classes()}
    members = {
        part: {name: list_members(package, value) for name, value in values.items()}
        for part, values in parts.items()
    }
    print(json.dumps(members))


if __name__ == "__main__":
    main()
