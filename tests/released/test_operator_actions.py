"""A running 0.2.0 worker obeys the operator actions of the present code, or leaves the saga."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint._operations.admin.interventions import Intervention, apply_intervention
from tests.released.lra_scenario import Daemon, serve_participants
from tests.released.versions import run
from tests.support.waiting import until

pytestmark = pytest.mark.long

WORKER = """
import asyncio
from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.testing import QUICK

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
sagas = Sagas(coordinator, service="shop", backoff=30)

def note(line):
    with open("calls", "a") as file:
        print(line, file=file)

@sagas.step
async def reserve() -> None:
    note("reserve")

@reserve.compensation
async def release(result: None | Unknown) -> None:
    note("release")

@sagas.step(pivot=True)
async def charge() -> str:
    note("charge")
    raise RuntimeError("400 Bad Request")

@sagas.saga
async def order() -> str:
    await reserve()
    return await charge()

async def main():
    async with coordinator, asyncio.timeout(60):
        try:
            print(await order.with_id("o")())
        except TransactionError as error:
            print(type(error).__name__, error)

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("verb", "old_outcome", "outcome", "calls"),
    [
        ("fail", "SagaCompensated", "MarkedAsFailed: ada: why", "reserve charge release"),
        ("terminate", "CompensationFailed", "SagaTerminated", "reserve charge"),
        ("succeed", "it is parked", "by hand", "reserve charge"),
    ],
)
async def test_0_2_0_worker_obeys(v0_2_0, present, tmp_path, verb, old_outcome, outcome, calls):
    (tmp_path / "shop.py").write_text(WORKER)
    old = asyncio.create_task(asyncio.to_thread(run, v0_2_0, "shop.py", cwd=tmp_path))
    called = tmp_path / "calls"
    await until(lambda: called.exists() and "charge" in called.read_text())
    async with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop") as operator:
        request = Intervention(verb, "ada", "why", result="by hand")
        assert (await apply_intervention(operator.engine().log, "o", request)).event
    assert old_outcome in await old
    assert outcome in await asyncio.to_thread(run, present, "shop.py", cwd=tmp_path)
    assert called.read_text().split() == calls.split()


async def test_0_2_0_daemon_obeys(v0_2_0, tmp_path):
    log = f"sqlite:///{tmp_path}/log.db"
    statuses = {"terminate": "FailedToClose", "succeed": "Closed", "retry": "Closed"}
    with serve_participants() as participants, Daemon(v0_2_0, tmp_path, log) as daemon:
        participants.unavailable = set(statuses)
        ids = {verb: daemon.request("POST", "start").text for verb in statuses}
        async with Coordinator(log, cluster="shop") as operator:
            for verb, lra in ids.items():
                daemon.on(lra, "PUT", headers=participants.link(verb))
                assert daemon.on(lra, "PUT", "/close") == "Closing"
                request = Intervention(verb, "ada", "why")
                run_id = lra.rpartition("/")[2]
                assert (await apply_intervention(operator.engine().log, run_id, request)).event
        participants.unavailable = {"terminate", "succeed"}
        await until(lambda: participants.calls["retry"])
        await until(lambda: daemon.on(ids["retry"], "GET", "/status") == "Closed")
        assert {verb: daemon.on(lra, "GET", "/status") for verb, lra in ids.items()} == statuses
        assert "CRITICAL" not in daemon.stderr().upper()
