"""Fixtures shared by many unit tests. A module may override `shop` with its own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import cache, partial

import jinja2
import pytest
import typer.main

from syncpoint import Coordinator
from syncpoint._operations.server.access import pages
from syncpoint.participants.memory import Memory


class _CompiledTemplates(jinja2.BytecodeCache):
    def __init__(self) -> None:
        self._code: dict[str, bytes] = {}

    def load_bytecode(self, bucket: jinja2.bccache.Bucket) -> None:
        bucket.bytecode_from_string(self._code.get(bucket.key, b""))

    def dump_bytecode(self, bucket: jinja2.bccache.Bucket) -> None:
        self._code[bucket.key] = bucket.bytecode_to_string()


@pytest.fixture(autouse=True, scope="package")
def build_templates_and_commands_once() -> Iterator[None]:
    """Reuse the dashboard's templates and the command tree, which are slow to build."""
    with pytest.MonkeyPatch.context() as patch:
        templates = _CompiledTemplates()
        patch.setattr(pages, "Environment", partial(jinja2.Environment, bytecode_cache=templates))
        patch.setattr(typer.main, "get_command", cache(typer.main.get_command))
        yield


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
async def shop(stock: Memory) -> AsyncIterator[Coordinator]:
    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        yield coordinator
