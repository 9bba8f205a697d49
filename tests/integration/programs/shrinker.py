"""Reduce a program that disagrees with the model, and write it as a runnable file."""

from __future__ import annotations

import textwrap
from dataclasses import MISSING, fields, replace

from . import syntax
from .errors import summarize
from .printer import print_program

FILE = '''\
r"""{title}

{report}

The program, which `PROGRAM` describes:

{source}

Run this file with the repository on PYTHONPATH. It exits with 1 while the result is wrong.
"""

from tests.integration.programs.campaign import replay
from tests.integration.programs.configuration import Configuration
from tests.integration.programs.syntax import {imports}

PROGRAM = Program(
    {program.configuration!r},
    order={program.order},
    overlap={program.overlap},
    body=(
{body}
    ),
)

if __name__ == "__main__":
    raise SystemExit(replay(PROGRAM))
'''


async def shrink(program, still_fails):
    """Remove and simplify statements for as long as the coroutine function accepts the result."""
    while True:
        before = program
        for number in [node.number for node in syntax.walk(program)]:
            while smaller := await _shrink_statement(program, number, still_fails):
                program = smaller
        if program.overlap and await still_fails(sequential := replace(program, overlap=0.0)):
            program = sequential
        if program == before:
            return program


async def _shrink_statement(program, number, still_fails):
    node = next((each for each in syntax.walk(program) if each.number == number), None)
    for replacement in _list_replacements(node) if node else ():
        candidate = _substitute(program, node, replacement)
        if _is_well_formed(candidate) and await still_fails(candidate):
            return candidate
    return None


def _is_well_formed(program):
    listeners = (each for each in syntax.walk(program) if isinstance(each, syntax.Listener))
    return all(write.how == "add" for listener in listeners for write in listener.body)


def _list_replacements(node):
    """Yield simpler sequences of statements for one statement, the simplest first."""
    yield ()
    if isinstance(node, syntax.Concurrently):
        yield tuple(inner for task in node.body for inner in task.body)
    elif getattr(node, "body", ()) and not isinstance(node, syntax.Task):
        yield node.body
    for each in fields(node):
        if each.name != "body" and each.default not in (MISSING, getattr(node, each.name)):
            yield (replace(node, **{each.name: each.default}),)
    if isinstance(node, syntax.Open) and len(node.dbs) > 1:
        used = {each.db for each in syntax.walk(node) if getattr(each, "via", "") == node.variable}
        if len(used) == 1:
            yield (replace(node, dbs=used.pop()),)


def _substitute(parent, target, replacement):
    if not hasattr(parent, "body"):
        return parent
    body = []
    for node in parent.body:
        body += replacement if node is target else [_substitute(node, target, replacement)]
    return replace(parent, body=tuple(body))


def describe(verdict):
    """Return the lines that compare a run's result with the model."""
    lines = [f"Wrong: {each.detail or each.kind}" for each in verdict.disagreements]
    lines.append(f"Stored (tag, database, tenant or header): {verdict.stored}")
    return lines + [f"Raised: {summarize(error)}" for error in verdict.model.errors]


def print_file(program, title, verdict):
    """Return the source of a file that replays a program."""
    kinds = {type(node).__name__ for node in syntax.walk(program)}
    return FILE.format(
        title=title,
        report="\n".join(describe(verdict)).replace('"""', "'''"),
        source=textwrap.indent(print_program(program), "    "),
        imports=", ".join(sorted({"Program", *kinds})),
        program=program,
        body=textwrap.indent("\n".join(_print_tree(program.body)), " " * 8),
    )


def _print_tree(nodes):
    for node in nodes:
        if getattr(node, "body", ()):
            yield f"{repr(replace(node, body=()))[:-1]}, body=("
            yield from (f"    {line}" for line in _print_tree(node.body))
            yield ")),"
        else:
            yield f"{node!r},"
