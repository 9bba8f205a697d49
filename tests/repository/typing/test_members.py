"""A type checker offers exactly the members of public classes that the API reference describes."""

from __future__ import annotations

import re
from pathlib import Path
from pkgutil import resolve_name

import griffe
from griffe import DocstringSectionKind as SectionKind

from docgen.api import API_PAGES, INTERNAL, PARTICIPANT_METHODS, PublicAPI
from tests.released.surface import discover, members
from tests.support.tools import run_tool

RETURNED_CLASSES = (
    "syncpoint.coordinator.blocking:BlockingCoordinator",
    "syncpoint.participants.http.participant:BlockingServices",
    "syncpoint.participants.kafka.participant:BlockingKafka",
    "syncpoint.participants.memory:BlockingMemory",
    "syncpoint.participants.mysql.participant:BlockingMySQL",
    "syncpoint.participants.postgres.participant:BlockingPostgreSQL",
    "syncpoint.saga.sagas:BlockingSagas",
)
"""The classes of the `blocking` attributes, which no public module exports."""


def list_public_classes() -> dict[str, griffe.Class]:
    """Return the classes as the reference shows them, by the paths of their definitions."""
    package = griffe.load("syncpoint", extensions=griffe.load_extensions(PublicAPI()))
    exports = discover(page.stem for page in API_PAGES.glob("syncpoint*.md"))
    paths = (path.replace(":", ".") for path in (*exports, *RETURNED_CLASSES))
    objects = (package.modules_collection[path] for path in paths)
    return {each.canonical_path: each for each in objects if each.kind is griffe.Kind.CLASS}


def list_documented(cls: griffe.Class, actual: type) -> set[str]:
    """Return the members that have a docstring, or an entry in the docstring of the class."""
    names = {name for name, member in cls.all_members.items() if member.has_docstring}
    docstrings = [owner.docstring for owner in (cls, *cls.mro()) if owner.docstring]
    for docstring in docstrings:
        for section in docstring.parse("google", warnings=False):
            if section.kind is SectionKind.attributes:
                names |= {attribute.name for attribute in section.value}
            elif section.kind is SectionKind.parameters and issubclass(actual, BaseException):
                # An exception keeps its arguments as attributes.
                names |= {argument.name for argument in section.value} & members(actual).keys()
    return {name for name in names if not name.startswith("_")}


def select_offered(candidates: set[str], program: Path) -> set[str]:
    """Return each `module.Class.member` that mypy finds on an instance."""
    lines = []
    by_line = {}
    for number, candidate in enumerate(sorted(candidates)):
        module, cls, name = candidate.rsplit(".", 2)
        lines.append(f"import {module}")
        lines.append(f"def use_{number}(value: {module}.{cls}) -> object: return value.{name}")
        by_line[len(lines)] = candidate
    options = '# mypy: disable-error-code="type-arg"'
    program.write_text("\n".join([*lines, options]))
    output = run_tool("mypy", "--no-pretty", str(program), codes=(0, 1))
    missing = re.findall(rf"{program.name}:(\d+): error: .*\[attr-defined\]", output)
    assert len(missing) == output.count(": error: "), output
    return candidates - {by_line[int(line)] for line in missing}


def test_mypy_offers_the_members_of_the_reference(tmp_path: Path) -> None:
    existing, expected = set(), set()
    for path, cls in list_public_classes().items():
        actual = resolve_name(path)
        names = members(actual).keys()
        allowed = list_documented(cls, actual)
        allowed |= INTERNAL.get(actual.__name__, set())
        if {"prepare", "recover"} <= names:
            allowed |= PARTICIPANT_METHODS & names
        existing |= {f"{path}.{name}" for name in names}
        expected |= {f"{path}.{name}" for name in allowed}

    offered = select_offered(existing | expected, tmp_path / "public_members.py")

    problems = [f"{name} needs a docstring or an underscore" for name in offered - expected]
    problems += [f"{name} is unknown to mypy" for name in expected - offered]
    assert not problems, "\n".join(sorted(problems))
    assert "syncpoint.coordinator.coordinator.Coordinator.transactional" in offered
