"""Find test code that depends on the machine's speed, or that duplicates shared support code.

    python -m tests.repository.conventions tests/integration/kafka

Code on the virtual clock is exempt from the timing rules: a function decorated with `@virtual` or
`@virtual_clock`, or a module that sets `pytestmark = virtual_clock`. That marker does not cover a
synchronous test or a rerun on uvloop, which have the real clock. Elsewhere a statement is exempt if
a comment `# timing: <reason>` on it, or on the line above, explains why a slow machine cannot fail
it.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.repository.sources import parse_file, read_text
from tests.support.tools import ROOT

MIN_TIMEOUT = 2
MIN_HANG_SECONDS = 60
"""A sleep of this length simulates a hang, and a bound of this length only detects one."""

EXEMPT = {
    "tests/released/0.": "recorded programs are never edited",
    "tests/models/": "simulations have their own clocks",
    "tests/support/waiting.py": "polls for all other tests",
    "tests/repository/typing/": "these programs are type-checked, and never run",
    "tests/stalls.py": "injects the stalls",
}

_REASON = re.compile(r"# timing: \S+ \S+")
_ELAPSED = re.compile(r"\b(time\.time|monotonic|perf_counter)\(\)|\b(elapsed|took)\b")
_VIRTUAL_MODULE = re.compile(r"^pytestmark = (?!.*on_uvloop).*\bvirtual_clock\b", re.MULTILINE)
_WAIT_HELPER = re.compile(r"_?(wait_)?until|eventually")


def check_tree(directory: Path) -> list[str]:
    """Return the violations in a file or directory, each as `path:line: message`."""
    paths = sorted(directory.rglob("*.py")) if directory.is_dir() else [directory]
    names = {str(path.resolve().relative_to(ROOT)): path for path in paths}
    return [
        f"{name}:{line}: {message}"
        for name, path in names.items()
        for line, message in check_source(read_text(path), name, parse_file(path))
    ]


def check_source(source: str, name: str, module: ast.Module) -> list[tuple[int, str]]:
    """Return the line and message of each violation in the module with the relative path `name`."""
    found = list(_imported_test_modules(module))
    if not name.startswith(tuple(EXEMPT)):
        is_virtual = bool(_VIRTUAL_MODULE.search(source))
        lines = source.splitlines()
        found += [
            (node.lineno, f"define no `{node.name}`: use tests.support.waiting")
            for node in module.body
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            and _WAIT_HELPER.fullmatch(node.name)
        ]
        found += [
            (node.lineno, message)
            for node, statement in _real_time_nodes(module, is_virtual)
            if (message := _timing_violation(node)) and not _has_reason(lines, node, statement)
        ]
    return sorted(found)


def _has_reason(lines: list[str], node: ast.AST, statement: ast.stmt) -> bool:
    """Search the lines of a statement, without its block, and the comments directly above it."""
    first = min(node.lineno, statement.lineno) - 1
    while first and lines[first - 1].lstrip().startswith("#"):
        first -= 1
    block = getattr(statement, "body", None)
    last = block[0].lineno - 1 if block else statement.end_lineno
    while block and lines[last - 1].lstrip().startswith("#"):
        last -= 1
    return any(map(_REASON.search, lines[first : max(last, node.end_lineno)]))


def _imported_test_modules(module: ast.Module) -> Iterator[tuple[int, str]]:
    for node in ast.walk(module):
        if isinstance(node, ast.ImportFrom | ast.Import):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            names = (prefix + alias.name for alias in node.names)
            relative = getattr(node, "level", 0) and (node.module or node.names[0].name)
            if any(map(_is_in_test_module, names)) or ".test_" in f".{relative}":
                yield node.lineno, "import no test module: move the shared code to a support module"


def _is_in_test_module(name: str) -> bool:
    """Return whether the first `test_` part of a dotted name is a file, not a function."""
    package, _, rest = name.partition(".test_")
    return bool(rest) and name.startswith("tests.") and (ROOT / package.replace(".", "/")).is_dir()


def _real_time_nodes(
    parent: ast.AST, is_parent_virtual: bool, enclosing: ast.stmt | None = None
) -> Iterator[tuple[ast.AST, ast.stmt]]:
    """Yield each node that is not on the virtual clock, and the statement that contains it."""
    for node in ast.iter_child_nodes(parent):
        is_virtual = _is_virtual(node, is_parent_virtual)
        statement = node if isinstance(node, ast.stmt) else enclosing
        if not is_virtual:
            yield node, statement
        if not is_virtual or isinstance(node, ast.ClassDef):
            yield from _real_time_nodes(node, is_virtual, statement)


def _is_virtual(node: ast.AST, is_parent_virtual: bool) -> bool:
    decorators = set(map(ast.unparse, getattr(node, "decorator_list", ())))
    if "virtual" in decorators:
        return True
    is_sync_test = isinstance(node, ast.FunctionDef) and node.name.startswith("test")
    if is_sync_test or any("on_uvloop" in each for each in decorators):
        return False
    return is_parent_virtual or "virtual_clock" in decorators


def _timing_violation(node: ast.AST) -> str | None:
    match node:
        case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)):
            return _call_violation(name, node)
        case ast.Assert(test=test) if _bounds_elapsed_time(test):
            return "upper bound on elapsed time: assert an order or a count"
    return None


def _bounds_elapsed_time(condition: ast.expr) -> bool:
    match condition:
        case ast.BoolOp(values=values):
            return any(map(_bounds_elapsed_time, values))
        case ast.Compare(left=left, ops=operators, comparators=others):
            return any(
                isinstance(operator, ast.Lt | ast.LtE)
                and _ELAPSED.search(ast.unparse(smaller))
                and not _is_number(bound, MIN_HANG_SECONDS)
                for smaller, operator, bound in zip(
                    [left, *others], operators, others, strict=False
                )
            )
    return False


def _call_violation(name: str, call: ast.Call) -> str | None:
    if name == "sleep" and call.args:
        seconds = call.args[0]
        if ast.unparse(seconds) != "0" and not _is_number(seconds, MIN_HANG_SECONDS):
            return "fixed sleep: wait for a condition, or use the virtual clock"
    timeouts = [each.value for each in call.keywords if each.arg == "timeout"]
    timeouts += {"timeout": call.args[:1], "wait_for": call.args[1:2]}.get(name, [])
    if any(_is_number(each, 1e-9) and not _is_number(each, MIN_TIMEOUT) for each in timeouts):
        return f"timeout under {MIN_TIMEOUT} s: use the virtual clock, or expire it on a condition"
    return None


def _is_number(node: ast.expr, minimum: float) -> bool:
    match node:
        case ast.Constant(value=int(value) | float(value)):
            return value >= minimum
        case ast.Name(id="PATIENCE") | ast.Attribute(attr="PATIENCE" | "inf"):
            return True
        case ast.BinOp(left=left, op=ast.Mult(), right=right):
            return any(
                _is_number(one, minimum) and _is_number(other, 1)
                for one, other in ((left, right), (right, left))
            )
    return False


if __name__ == "__main__":
    violations = [each for name in sys.argv[1:] or ["tests"] for each in check_tree(Path(name))]
    print(*violations, f"{len(violations)} violations", sep="\n")
    sys.exit(bool(violations))
