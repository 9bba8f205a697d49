"""Endless loops use `run_background_job`, so that an unexpected exception cannot end them."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from tests.repository.sources import PACKAGES, parse_file, python_files, relative_path

SUPERVISED_OTHERWISE = {
    "coordinator/stores/zookeeper/client.py:_receive_loop": "a failure replaces the connection",
    "participants/kafka/consumer/fetching.py:dispatch": "`Consumer.run` gets its errors",
    "participants/kafka/consumer/member.py:run": "the application awaits it, and gets its errors",
    "participants/kafka/consumer/member.py:_consume_assignments": "`Consumer.run` gets its errors",
    "participants/kafka/consumer/member.py:_stay_in_group": "`Consumer.run` gets its errors",
    "participants/kafka/consumer/partition_tasks.py:supervise": "`Consumer.run` gets its errors",
    "participants/lra/client.py:run": "it ends with its generator",
}
"""The permitted endless loops, with the reason. An unnecessary entry fails the test."""

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_LOOPS = (ast.While, ast.For, ast.AsyncFor)


def walk(parent: ast.AST, skipped: tuple[type, ...] = _FUNCTIONS) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(parent):
        if not isinstance(child, skipped):
            yield child
            yield from walk(child, skipped)


def is_endless(loop: ast.While) -> bool:
    """Return whether only an exception ends the loop. `Event.wait` always returns True."""
    condition = ast.unparse(loop.test)
    return (
        (isinstance(loop.test, ast.Constant) or condition.endswith(".wait()"))
        and not any(isinstance(node, ast.Return | ast.Yield) for node in walk(loop))
        and not any(isinstance(node, ast.Break) for node in walk(loop, _FUNCTIONS + _LOOPS))
    )


def find_endless_coroutines(tree: ast.AST) -> list[str]:
    return [
        function.name
        for function in ast.walk(tree)
        if isinstance(function, ast.AsyncFunctionDef)
        and any(isinstance(node, ast.While) and is_endless(node) for node in walk(function))
    ]


def test_endless_loops_use_the_runner():
    found = {
        f"{relative_path(path)}:{name}"
        for path in python_files(*PACKAGES)
        if not {"_bench", "_demo"} & set(path.parts)
        for name in find_endless_coroutines(parse_file(path))
    }
    assert found == SUPERVISED_OTHERWISE.keys(), "use run_background_job"


@pytest.mark.parametrize(
    ("loop", "is_found"),
    [
        ("while True: await beat()", True),
        ("while await wakeup.wait(): await beat()", True),
        ("while True:\n  for item in await read(): break", True),
        ("while True:\n  def read(): return 1", True),
        ("while True:\n  if await read(): break", False),
        ("while True:\n  for item in await read(): return item", False),
        ("while queue: await queue.pop()", False),
    ],
)
def test_check_finds_planted_loop(loop, is_found):
    assert bool(find_endless_coroutines(ast.parse(f"async def job():\n {loop}"))) == is_found
