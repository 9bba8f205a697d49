"""Processes of 0.1.0 and of the present code share a log during a rolling upgrade."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from syncpoint import Coordinator, NoSuchSaga, Sagas
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import Branch, Decision, Verdict
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken
from syncpoint.testing import QUICK
from tests.integration.conformance.log_suite import LogHarness
from tests.released.versions import TIMEOUT, command, environment, run
from tests.support.operations.lra.harness import lra_coordinator
from tests.support.waiting import until

pytestmark = pytest.mark.long

WITHOUT_EVENTS = """
import asyncio, logging, pathlib, sys
from coordinator import Coordinator, Settings
from saga import Sagas

folder = pathlib.Path(sys.argv[1])
settings = Settings(sweep_interval=0.05, beat_interval=0.4)
coordinator = Coordinator(f"sqlite:///{folder}/log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

@sagas.step(harmless=True)
async def enter(order: str) -> None:
    while not (folder / "sent").exists():
        await asyncio.sleep(0.02)

@sagas.saga
async def approve(order: str) -> str:
    await enter(order)
    return "nobody was asked"

async def main():
    async with coordinator:
        print(await approve.with_id("old")("chair"))
        await asyncio.Event().wait()

logging.basicConfig(stream=sys.stdout, format="%(message)s")
sys.stdout.reconfigure(line_buffering=True)
asyncio.run(main())
"""


async def test_0_1_0_ignores_events_and_leaves_waiting_saga_alone(
    v0_1_0: Path, tmp_path: Path
) -> None:
    coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop", settings=QUICK)
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def enter(order: str) -> None: ...

    @sagas.saga
    async def approve(order: str) -> str:
        await enter(order)
        return await sagas.event("approved", str)

    earlier = await asyncio.create_subprocess_exec(
        *command("-c", WITHOUT_EVENTS, tmp_path),
        cwd=tmp_path,
        env=environment(v0_1_0),
        stdout=asyncio.subprocess.PIPE,
    )
    assert earlier.stdout is not None
    try:
        async with coordinator, asyncio.timeout(TIMEOUT):
            await until(lambda: _is_doing(sagas, "old", "enter"))
            await sagas.send("old", "approved", "ada")
            (tmp_path / "sent").touch()
            assert await earlier.stdout.readline() == b"nobody was asked\n"
            await approve.with_id("new").start("table")
            await until(lambda: _is_doing(sagas, "new", "approved"))
        async with asyncio.timeout(TIMEOUT):
            assert b"let a process of that version go on" in await earlier.stdout.readline()
        async with coordinator, asyncio.timeout(TIMEOUT):
            await sagas.send("new", "approved", "ada")
            assert await sagas.handle("new").result() == "ada"
    finally:
        earlier.kill()
        await earlier.wait()


async def _is_doing(sagas: Sagas, saga: str, text: str) -> bool:
    try:
        return text in str(await sagas.handle(saga).doing())
    except NoSuchSaga:
        return False


READ_RECORD = """
import asyncio, sys
from coordinator.log.sqlite import SQLiteLog
from participants.postgres.statements import Token

async def main():
    log = SQLiteLog(sys.argv[1])
    await log.open()
    (record,) = (await log.scan(None, 10)).records
    print(Token.decode(record.decision.branches[0].token))
    resource = await log.register("accounts", "system 7", 1_000)
    await log.swept("accounts", resource.clear, 2_000)
    await log.close()

asyncio.run(main())
"""


def test_0_1_0_preserves_unknown_token_fields_and_metadata(v0_1_0: Path, tmp_path: Path) -> None:
    path = tmp_path / "log.db"

    async def write() -> None:
        harness = LogHarness(lambda: SQLiteLog(path))
        log = await harness.open()
        await log.set_metadata("accounts", "its past")
        transaction = harness.draw()
        (branch,) = harness.commit(transaction, "accounts").branches
        branches = (Branch(branch.xid, "accounts", PostgresBranchToken(5, 7, 1, 9).encode()),)
        await log.propose(Proposal(transaction, Decision(Verdict.COMMIT, branches)))
        await harness.close()

    async def read() -> object:
        log = SQLiteLog(path)
        await log.open()
        metadata = await log.read_metadata()
        await log.close()
        return metadata

    asyncio.run(write())
    output = run(v0_1_0, "-c", READ_RECORD, path, cwd=tmp_path)
    assert output.strip() == "Token(xid8=5, system_identifier=7, timeline=1)"
    assert asyncio.run(read()) == {"accounts": "its past"}


async def test_0_1_0_lists_and_cancels_lra(v0_1_0: Path, tmp_path: Path) -> None:
    log = "sqlite:///log.db"
    (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log}"\n')

    def syncpoint(*arguments: str) -> str:
        return run(v0_1_0, "-m", "coordinator", "sagas", *arguments, cwd=tmp_path)

    async with lra_coordinator(tmp_path, f"sqlite:///{tmp_path}/log.db") as lras:
        actions = [await lras.begin(), await lras.begin()]
        assert await lras.close_action(actions[0]) == "Closed"
        output = json.loads(await asyncio.to_thread(syncpoint, "list", "--all", "--json"))
        rows = [(saga["function"], saga["state"], saga["parked"]) for saga in output["sagas"]]
        assert rows == [("LRA shop", "COMPLETED", ""), ("LRA shop", "RUNNING", "")]
        run_id = actions[1].rpartition("/")[2]
        await asyncio.to_thread(syncpoint, "cancel", run_id, "--reason", "sold out")

        async def is_cancelled() -> bool:
            return await lras.status(actions[1]) == "Cancelled"

        await until(is_cancelled)


KEYED_TRANSACTION = """
import asyncio, sys
from coordinator import Coordinator

async def main():
    async with Coordinator(sys.argv[1], cluster="shop") as coordinator:
        @coordinator.transactional(idempotency_key=lambda: "stock/17")
        async def keyed(): ...
        await keyed()
        await coordinator.recover()
        print("done")

asyncio.run(main())
"""


async def test_0_1_0_leaves_locks_alone(v0_1_0: Path, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/log.db"
    async with Coordinator(url, cluster="shop") as coordinator:
        async with coordinator.lock("stock/17") as lock:
            output = await asyncio.to_thread(
                run, v0_1_0, "-c", KEYED_TRANSACTION, url, cwd=tmp_path
            )
            assert output.strip() == "done"
            token = lock.token
            async with coordinator.transaction():
                """It is recorded, since the lock is held."""
        async with coordinator.lock("stock/17") as lock:
            assert lock.token > token
