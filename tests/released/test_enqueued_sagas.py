"""Earlier releases do not start a saga that has a start time or unvalidated arguments."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, logging, sys
from datetime import timedelta
from coordinator import Coordinator
from saga import Sagas

url, action = sys.argv[1:]
coordinator = Coordinator(url, cluster="shop")
sagas = Sagas(coordinator, service="shop", **({"run": False} if action == "enqueue" else {}))

@sagas.saga
async def job(number: int) -> int:
    return number

async def main():
    warnings, handler = asyncio.Queue(), logging.Handler()
    handler.emit = lambda record: warnings.put_nowait(record.getMessage())
    logging.getLogger().addHandler(handler)
    async with coordinator:
        if action == "enqueue":
            await sagas.enqueue("job", {"number": 1}, id="named")
            await job.with_id("later").at(timedelta(days=1)).enqueue(2)
        elif action == "refuse":
            for _ in range(2):
                while "format 3" not in await warnings.get():
                    pass
        else:
            print(await sagas.handle("named").result())

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("release", "log_url"), [("second", "sqlite"), ("third", "postgresql")], indirect=True
)
def test_release_refuses_enqueued_saga(release, present, log_url, tmp_path):
    run(present, "-c", PROGRAM, log_url, "enqueue", cwd=tmp_path)
    run(release, "-c", PROGRAM, log_url, "refuse", cwd=tmp_path)
    assert run(present, "-c", PROGRAM, log_url, "finish", cwd=tmp_path) == "1\n"
