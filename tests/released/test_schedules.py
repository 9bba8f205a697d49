"""Earlier releases ignore schedules, and can run the sagas that those start.

0.1.0 and 0.2.0 cannot read a time with a named zone, so they run only the sagas of UTC schedules.
"""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from datetime import datetime
from coordinator import Coordinator
from saga import Sagas

url, action = sys.argv[1:3]
coordinator = Coordinator(url, cluster="shop")
sagas = Sagas(coordinator)

times = []

@sagas.step(harmless=True)
async def note(due: datetime) -> None:
    times.append(due.isoformat())

async def report(due: datetime) -> None:
    await note(due)

if action == "declare":
    sagas.saga(cron="* * * * * *", timezone=sys.argv[3])(report)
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
    ("release", "log_url", "zone", "due"),
    [
        ("0.1.0", "sqlite", "UTC", "00:00:00+00:00"),
        ("0.2.0", "sqlite", "UTC", "00:00:00+00:00"),
        ("0.3.0", "postgresql", "Europe/Berlin", "01:00:00+01:00"),
    ],
    indirect=["release", "log_url"],
)
def test_release_runs_scheduled_saga_and_keeps_schedule(
    release, present, log_url, zone, due, tmp_path
):
    (program := tmp_path / "reports.py").write_text(PROGRAM)
    run(present, program, log_url, "declare", zone, cwd=tmp_path)
    run(present, program, log_url, "trigger", cwd=tmp_path)
    assert run(release, program, log_url, "run", cwd=tmp_path) == f"1970-01-01T{due}\n"
    assert run(present, program, log_url, "trigger", cwd=tmp_path)
