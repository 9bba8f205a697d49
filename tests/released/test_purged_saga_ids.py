"""A saga id stays used if 0.1.0 purged it from a log that it shared with a later release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys, time
try:
    from syncpoint import Coordinator, Sagas, TransactionError
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator, TransactionError
    from saga import Sagas

coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator)

@sagas.step(pivot=True)
async def charge() -> None:
    print("charged")

@sagas.saga
async def pay() -> None:
    await charge()

async def main(saga, forget):
    async with coordinator:
        try:
            await pay.with_id(saga)()
        except TransactionError as error:
            print(error)
        if forget:
            log = coordinator.engine().log
            print(await log.forget_sagas(10, ended_before_ms=time.time_ns() // 10**6 + 9))

asyncio.run(main(sys.argv[1], sys.argv[2:]))
"""


def test_saga_id_purged_by_0_1_0_does_not_run_again(
    v0_1_0: Path, v0_9_0: Path, present: Path, tmp_path: Path
) -> None:
    program = tmp_path / "pay.py"
    program.write_text(PROGRAM)
    assert run(v0_9_0, program, "17", cwd=tmp_path) == "charged\n"
    assert run(v0_1_0, program, "18", "forget", cwd=tmp_path) == "charged\n2\n"
    output = run(present, program, "17", cwd=tmp_path)
    assert "does not run again" in output and "charged" not in output
