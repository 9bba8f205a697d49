"""Messages suggest commands through `coordinator/runtime/commands.py`, which adds valid options."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from syncpoint._operations.cli import app
from syncpoint._operations.cli.catalog import COMMANDS, GROUPS
from syncpoint.coordinator.runtime.commands import format_command, set_invocation
from tests.repository.sources import PRODUCT, parse_file, python_files, read_text, relative_path
from tests.support.tools import ROOT

EXEMPT = {
    "coordinator/metrics.py": "the help of metrics",
    "coordinator/stores/postgresql/backup_sentinels.py": "SQL",
    "coordinator/stores/postgresql/client.py:LOCK_CREATION": "SQL",
    "coordinator/stores/postgresql/sql.py": "SQL",
    "coordinator/stores/postgresql/url.py": "an application_name",
    "participants/kafka/outbox/table.py": "a function that is stored in the database",
    "operations/admin/backup.py:_mysql_error": "`main` completes the error",
    "operations/admin/check.py:_check_colocated_log": "the fix of a finding",
    "operations/cli/log.py:_INCIDENT": "its users complete it",
    "operations/lra/driver.py:_log_failure": "a message for `emit`",
    "operations/server/daemon.py:_announce": "a message for `emit`",
    "operations/server/access/authenticator.py:_TOKEN_HINT": "its reader has not logged in",
    "operations/server/access/authorization.py:_LOGIN_HINT": "its reader has not logged in",
    "operations/server/access/templates/login.html": "its reader has not logged in",
}
"""The files and top-level names that may spell out a command, with the reason."""

_NAMES = "|".join({*COMMANDS, *GROUPS} - {"dev", "demo", "bench"})
_COMMAND = re.compile(rf"(`?)(?<![\w.-])syncpoint (?!log copy)(?:(?:{_NAMES})\b|\{{.*\}} [\w{{])")
_COMPLETING_CALLS = {"complete_commands", "emit", "Finding"}
_HELP_CALLS = {"Option", "Argument", "Typer", "require_posix"}
_RAISING_TO_MAIN = ("operations/cli/", "operations/admin/backup.py")


def find_plain_commands(
    node: ast.AST, file: str, name: str = "", *, is_completed: bool = False
) -> Iterator[str]:
    """Yield the function or constant of each command that would be displayed without options."""
    match node:
        case ast.Expr(ast.Constant()):
            return
        case ast.Call(ast.Name(called) | ast.Attribute(_, called)) if called in _HELP_CALLS:
            return
        case ast.Constant(str()) | ast.JoinedStr():
            text = str(node.value) if isinstance(node, ast.Constant) else ast.unparse(node)
            backticks = _COMMAND.findall(text)
            # The lower layers have errors, findings and log messages, which are all completed.
            if not all(backticks) or (backticks and "operations/" in file and not is_completed):
                yield name
            return
        case ast.List([ast.Constant("syncpoint"), ast.Constant(word), *_]) if word in GROUPS:
            yield name
        case ast.Call(ast.Name(called)):
            is_completed |= called in _COMPLETING_CALLS
        case ast.Raise():
            is_completed |= file.startswith(_RAISING_TO_MAIN)
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            name = node.name
        case ast.Assign([ast.Name(target)]):
            name = name or target
    for child in ast.iter_child_nodes(node):
        yield from find_plain_commands(child, file, name, is_completed=is_completed)


def test_messages_spell_out_no_command_that_stays_without_options() -> None:
    places = set()
    for path in python_files(*PRODUCT):
        if not re.search('syncpoint[ "]', read_text(path)):
            continue
        file = relative_path(path)
        for name in find_plain_commands(parse_file(path), file):
            places.add(file if file in EXEMPT else f"{file}:{name}")
    pages = (ROOT / "operations").rglob("*.html")
    places |= {relative_path(path) for path in pages if _COMMAND.search(read_text(path))}
    assert places == EXEMPT.keys(), "use format_command, or remove the unnecessary exemption"


@pytest.mark.parametrize(
    ("file", "source", "is_found"),
    [
        ("operations/cli/a.py", 'notify("run `syncpoint recover`")', True),
        ("operations/cli/a.py", 'notify(f"syncpoint {verb} x")', True),
        ("operations/cli/a.py", 'shlex.join(["syncpoint", "sagas", verb])', True),
        ("operations/cli/a.py", 'complete_commands("run syncpoint recover")', True),
        ("operations/server/a.py", 'raise HTTPProblem("run `syncpoint recover`")', True),
        ("saga/a.py", 'command = "syncpoint recover"', True),
        ("saga/a.py", 'raise TransactionError("run `syncpoint recover`")', False),
        ("operations/cli/a.py", 'complete_commands("run `syncpoint recover`")', False),
    ],
)
def test_search_finds_planted_commands(file: str, source: str, is_found: bool) -> None:
    assert bool(list(find_plain_commands(ast.parse(source), file))) == is_found


def list_commands(command: Any, *words: str) -> Iterator[tuple[tuple[str, ...], set[str]]]:
    """Yield each command and group, with its options."""
    if words:
        yield words, {name for parameter in command.params for name in parameter.opts}
    for name in list(getattr(command, "commands", ())):
        yield from list_commands(command.commands[name], *words, name)


def test_every_command_gets_exactly_the_selecting_options_that_it_accepts() -> None:
    try:
        set_invocation("shop:coordinator")
        for words, accepted in list_commands(typer.main.get_group(app)):
            added = {word for word in format_command(*words).split() if word.startswith("--")}
            assert added == accepted & {"--app"}, words
    finally:
        set_invocation()
