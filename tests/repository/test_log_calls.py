"""Static checks of the source's log calls, most of which are on rarely tested error paths."""

from __future__ import annotations

import ast
import logging
from collections.abc import Iterator
from string import Formatter

import pytest

from tests.repository.sources import PACKAGES, parse_file, python_files, read_text, relative_path

HELPERS = {
    "emit": set(),
    "emit_once": set(),
    "log": {"transaction"},
    "log_transaction": {"transaction"},
    "log_branch": {"transaction", "participant", "branch"},
    "log_saga": {"saga", "run"},
}
"""The functions whose last positional argument is a template, and the fields that each adds."""

RECORD_ATTRIBUTES = {*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "asctime", "taskName"}
RESERVED_FIELDS = RECORD_ATTRIBUTES - {"exc_info"} | {"logger", "level", "message", "time", "what"}

Variables = dict[str, ast.expr | None]
"""The expression that was last assigned to each name, or None if its value is unknown."""


def iter_calls(node: ast.AST, variables: Variables) -> Iterator[tuple[ast.Call, Variables]]:
    """Yield the calls that are statements or bodies of lambdas, with the variables before each."""
    match node:
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
            # A helper passes on a template that is checked where the helper is called.
            variables = variables | {"message": ast.Constant("") if name in HELPERS else None}
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            variables[name] = node.value
        case ast.AugAssign(ast.Name(name)):
            variables[name] = None
        case ast.Expr(ast.Call() as call) | ast.Lambda(body=ast.Call() as call):
            yield call, variables
    for child in ast.iter_child_nodes(node):
        yield from iter_calls(child, variables)


def read_template(node: ast.expr | None, variables: Variables) -> str:
    """Return the text of an expression. Raises `ValueError` unless it consists of constants."""
    match node:
        case ast.Constant(str(text)):
            return text
        case ast.Name(name) | ast.FormattedValue(ast.Name(name)):
            return read_template(variables.get(name), variables | {name: None})
        case ast.JoinedStr(parts):
            return "".join(read_template(part, variables) for part in parts)
        case ast.BinOp(left, ast.Add(), right):
            return read_template(left, variables) + read_template(right, variables)
    raise ValueError("the template is not constant")


def read_keys(node: ast.expr | None, variables: Variables) -> set[str]:
    """Return the keys that an unpacked dictionary is known to have."""
    match node:
        case ast.Name(name):
            return read_keys(variables.get(name), variables | {name: None})
        case ast.Dict(keys, values):
            found = set()
            for key, value in zip(keys, values, strict=True):
                found |= {ast.literal_eval(key)} if key else read_keys(value, variables)
            return found
        case ast.Call(function) if ast.unparse(function).endswith("branch_fields"):
            return {"participant", "branch"}
    return set()


def get_added_fields(call: ast.Call) -> set[str] | None:
    """Return the fields that the called helper adds, or None if it is another function."""
    function = ast.unparse(call.func)
    if function == "logger.log":  # the standard library's
        return None
    if function.endswith("context.log"):  # of a PostgreSQL branch
        return HELPERS["log_branch"]
    return HELPERS.get(function.rpartition(".")[2])


def check_call(call: ast.Call, added: set[str], variables: Variables) -> None:
    """Raise `ValueError` if a log call would fail, or has a template that varies."""
    fields = set()
    for keyword in call.keywords:
        fields |= {keyword.arg} if keyword.arg else read_keys(keyword.value, variables)
    if reserved := fields & (RESERVED_FIELDS | added):
        raise ValueError(f"the field {min(reserved)} is reserved")
    for text, name, _, _ in Formatter().parse(read_template(call.args[-1], variables)):
        if any(placeholder in text for placeholder in ("%s", "%d", "%r", "%(")):
            raise ValueError("the template has a printf placeholder")
        if name is not None and name not in fields | added:
            raise ValueError(f"the field {name} is missing")


def find_problems(tree: ast.Module) -> Iterator[str]:
    for call, variables in iter_calls(tree, {}):
        if (added := get_added_fields(call)) is not None:
            try:
                check_call(call, added, variables)
            except ValueError as error:
                yield f"{call.lineno}: {error}"


def test_log_calls_supply_the_fields_of_a_constant_template():
    problems = [
        f"{relative_path(path)}:{problem}"
        for path in python_files(*PACKAGES)
        for problem in find_problems(parse_file(path))
    ]
    assert problems == []


def test_log_event_is_called_only_by_emit_and_by_adapters_limited_to_the_public_api():
    paths = [path for path in python_files(*PACKAGES) if " log_event(" in read_text(path)]
    callers = [relative_path(path) for path in paths if path.parent.name != "mysql"]
    assert callers == ["coordinator/runtime/log_setup.py"]


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ('message = "{why}"; emit(*start, message, error=error)', "the field why is missing"),
        ('fields = {"a": 1}; log_saga(*start, "{a} {b}", **fields)', "the field b is missing"),
        ('self.log(*start, "{participant}")', "the field participant is missing"),
        ('message = f"{error}"; emit(*start, message)', "the template is not constant"),
        ('message = "a"; message += id; emit(*start, message)', "the template is not constant"),
        ('log_transaction(*start, "%s", reason)', "the template is not constant"),
        ('log_branch(*start, "%s failed")', "the template has a printf placeholder"),
        ('emit(*start, "{name}", name=name)', "the field name is reserved"),
        ('log_saga(*start, "{run}", run=run)', "the field run is reserved"),
    ],
)
def test_log_call_check_detects_a_planted_mistake(source, problem):
    assert list(find_problems(ast.parse(source))) == [f"1: {problem}"]
