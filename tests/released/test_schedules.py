"""Earlier releases ignore schedules, and can run the sagas that those start."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from datetime import datetime
from coordinator import Coordinator
from saga import Sagas

url, action = sys.argv[1:]
coordinator = Coordinator(url, cluster="shop")
sagas = Sagas(coordinator)

times = []

@sagas.step(harmless=True)
async def note(due: datetime) -> None:
    times.append(due.isoformat())

async def report(due: datetime) -> None:
    await note(due)

if action == "declare":
    sagas.saga(cron="* * * * * *", timezone="Europe/Berlin")(report)
elif action != "trigger":
    sagas.saga(report)

async def main():
    async with coordinator:
        if action == "run":
            while not times or min(times) > "2000":
                await asyncio.sleep(0.1)
            return print(min(times))
        from syncpoint.saga.journal.schedules import list_schedules, trigger_schedule
        log = coordinator.engine().log
        if action == "trigger":
            return print(await trigger_schedule(log, log, "report", 0))
        while not any(record.last_saga for record in (await list_schedules(log)).values()):
            await asyncio.sleep(0.1)

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("release", "log_url"),
    [("first", "sqlite"), ("second", "sqlite"), ("third", "postgresql")],
    indirect=True,
)
def test_release_runs_scheduled_saga_and_keeps_schedule(release, present, log_url, tmp_path):
    (program := tmp_path / "reports.py").write_text(PROGRAM)
    run(present, program, log_url, "declare", cwd=tmp_path)
    run(present, program, log_url, "trigger", cwd=tmp_path)
    assert run(release, program, log_url, "run", cwd=tmp_path) == "1970-01-01T01:00:00+01:00\n"
    assert run(present, program, log_url, "trigger", cwd=tmp_path)
