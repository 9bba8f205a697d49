"""Release 0.2.0 leaves a saga with recorded context variables alone, and finishes other sagas."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, logging, sys
from contextvars import ContextVar
from coordinator import Coordinator
from saga import Sagas

command, declare = sys.argv[1], sys.argv[2:]
coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator)
tenant = ContextVar("tenant", default="public")
if declare:
    sagas.context_variable(tenant, str)
called, left = asyncio.Event(), asyncio.Event()

@sagas.step(pivot=True, backoff=0.01)
async def invoice() -> None:
    called.set()
    if command == "start":
        raise ConnectionError
    print(tenant.get())

@sagas.saga
async def bill() -> None:
    await invoice()

class Refusals(logging.Handler):
    def emit(self, record):
        if "newer version" in record.getMessage():
            left.set()

async def main():
    logging.getLogger().addHandler(Refusals())
    async with coordinator, asyncio.timeout(60):
        if command == "start":
            tenant.set("acme")
            await bill.with_id("order").start()
        await (left if command == "refuse" else called).wait()

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path):
    path = tmp_path / "billing.py"
    path.write_text(PROGRAM)
    return path


def test_saga_with_context_is_left_alone_by_0_2_0(v0_2_0, present, program, tmp_path):
    run(present, program, "start", "declare", cwd=tmp_path)
    assert run(v0_2_0, program, "refuse", cwd=tmp_path) == ""
    assert run(present, program, "finish", "declare", cwd=tmp_path) == "acme\n"


def test_saga_without_context_is_finished_by_0_2_0(v0_2_0, present, program, tmp_path):
    run(present, program, "start", cwd=tmp_path)
    assert run(v0_2_0, program, "finish", cwd=tmp_path) == "public\n"
