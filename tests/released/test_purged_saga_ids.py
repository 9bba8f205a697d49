"""0.1.0 can use a log that the present code opened, and saga ids that it purges stay used."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, os, sys, time
from coordinator import Coordinator, Settings, TransactionError
from saga import Sagas

settings = Settings(timeout=float(os.environ.get("START_TIMEOUT", 60)))
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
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
    v0_1_0: Path, present: Path, tmp_path: Path
) -> None:
    program = tmp_path / "pay.py"
    program.write_text(PROGRAM)
    assert run(present, program, "17", cwd=tmp_path) == "charged\n"
    assert run(v0_1_0, program, "18", "forget", cwd=tmp_path) == "charged\n2\n"
    output = run(present, program, "17", cwd=tmp_path)
    assert "does not run again" in output and "charged" not in output
    # timing: 0.1.0 repeats the start, which cannot succeed, until its timeout
    output = run(v0_1_0, program, "17", cwd=tmp_path, variables={"START_TIMEOUT": "1"})
    assert "start it again under the same id" in output and "charged" not in output
