"""Only the table in `coordinator/members/releases.py` tells releases apart."""

from __future__ import annotations

import ast
import re

import pytest

from tests.repository.sources import PRODUCT, parse_file, python_files, relative_path

TABLE = "coordinator/members/releases.py"
JAVA_RUNTIME = "participants/kafka/embedded/java.py"  # compares the releases of Java


def is_release(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr="release" | "RELEASE") | ast.Name(id="RELEASE"):
            return True
        case ast.Call(func=ast.Name(id="describe_release")):
            return True
    return False


def tells_releases_apart(node: ast.AST) -> bool:
    match node:
        case ast.Constant(value=str(text)):
            return re.fullmatch(r"0\.\d+\.\d+", text) is not None
        case ast.Attribute(attr="reads_metadata" | "keeps_due_times"):
            return True
        case ast.Compare() | ast.BoolOp() | ast.UnaryOp() | ast.Attribute() | ast.Match():
            return any(map(is_release, ast.iter_child_nodes(node)))
        case ast.If(test=test) | ast.IfExp(test=test):
            return is_release(test)
    return False


def find_release_checks(tree: ast.Module) -> list[int]:
    """Return the lines that name or examine a release, except the definition of `RELEASE`."""
    return [
        node.lineno
        for statement in tree.body
        if not (isinstance(statement, ast.Assign) and is_release(statement.targets[0]))
        for node in ast.walk(statement)
        if tells_releases_apart(node)
    ]


def test_releases_are_compared_only_in_their_table():
    found = [
        f"{relative_path(path)}:{line}"
        for path in python_files(*PRODUCT)
        if relative_path(path) not in (TABLE, JAVA_RUNTIME)
        for line in find_release_checks(parse_file(path))
    ]
    assert found == [], f"ask about a Feature of {TABLE} instead"


@pytest.mark.parametrize(
    "source",
    [
        'OLDER = ("", "0.4.0")',
        "member.release in OLDER",
        "name != RELEASE",
        "not member.release",
        "if member.release: pass",
        "member.release.startswith(prefix)",
        "describe_release(member) < name",
        "member.keeps_due_times",
    ],
)
def test_release_check_detects_a_planted_comparison(source):
    assert find_release_checks(ast.parse(source)) == [1]
