"""`syncpoint drain` and the manual's procedure for moving a database that holds the log."""

from __future__ import annotations

import asyncio
import json
import subprocess

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint._operations.lra.journal import build_start_record
from syncpoint.participants.postgres.embedded import find_binaries
from syncpoint.postgres import PostgreSQL
from tests.support.servers.paxos import new_log as new_paxos_log
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import PATIENCE, until


class Rental:
    """A service with a keyed transaction, and a saga that waits while it holds a lock."""

    def __init__(self, log, database):
        shop = PostgreSQL("shop", database)
        self.coordinator = Coordinator(log, cluster="shop", participants=[shop])
        self.sagas = sagas = Sagas(self.coordinator, service="shop")

        @self.coordinator.transactional(idempotency_key=lambda what: what, record_result=True)
        async def book(what: str) -> str:
            await (await shop.connection()).execute("INSERT INTO booking VALUES (%s)", (what,))
            return what

        @sagas.saga
        async def rent(waits: bool) -> str:
            if waits:
                await sagas.lock("car/1")
                await sagas.event("returned")
            return "closed"

        self.book, self.rent = book, rent

    async def leave_work(self):
        async with self.coordinator, asyncio.timeout(PATIENCE):
            await self.book("deposit")
            await self.rent.with_id("ended")(False)
            waiting = await self.rent.with_id("waiting").start(True)

            async def is_waiting():
                return "event returned" in str(await waiting.doing())

            await until(is_waiting)

    async def finish_work(self):
        async with self.coordinator, asyncio.timeout(PATIENCE):
            await self.book("deposit")
            await self.sagas.send("waiting", "returned")
            return await self.sagas.handle("waiting").result()


@pytest.fixture
def drain(tmp_path, capsys):
    def run(log, database, *options):
        config = tmp_path / "syncpoint.toml"
        config.write_text(
            f'cluster = "shop"\nlog = "{log}"\n'
            f'[participants.shop]\nkind = "postgresql"\nurl = "{database}"\n'
        )
        capsys.readouterr()
        code = main(["drain", "--config", str(config), "--timeout", "0", *options])
        return code, "".join(capsys.readouterr())

    return run


def prepare(log, database):
    query(database, "CREATE TABLE booking (what text)")
    asyncio.run(Rental(log, database).leave_work())


def test_documented_move_keeps_sagas_and_keys(postgres_servers, drain):
    old, new = (new_database(server) for server in postgres_servers)
    prepare(old, old)

    code, output = drain(old, old)
    assert code == 3
    assert "nothing is unfinished" not in output
    assert "unfinished sagas (1), idempotency keys (1), used saga ids (1), held locks (1)" in output
    assert "syncpoint log copy" in output and "--keep-log" in output

    assert drain(old, old, "--keep-log")[0] == 0
    programs = find_binaries(postgres_servers[0].major)
    dump = subprocess.check_output([programs / "pg_dump", "-N", "syncpoint", old])
    subprocess.run([programs / "psql", "-q", new], input=dump, check=True, capture_output=True)
    assert main(["log", "copy", old, new]) == 0

    assert asyncio.run(Rental(new, new).finish_work()) == "closed"
    assert query(new, "SELECT what FROM booking") == [("deposit",)]
    code, output = drain(new, new)
    assert code == 0
    assert "idempotency keys (1), used saga ids (2)." in output and "log copy" in output


def test_drain_waits_for_lra(postgres_server, drain):
    database = new_database(postgres_server)

    async def start_lra():
        coordinator = Rental(database, database).coordinator
        async with coordinator:
            engine = coordinator._require_engine()
            await engine.log.start_saga(build_start_record(engine.ids.generate(), "client"))

    asyncio.run(start_lra())
    code, output = drain(database, database)
    assert code == 3 and "unfinished LRAs (1)" in output


@pytest.mark.long
def test_drain_finds_paxos_member_in_participant_database(paxos, drain):
    name = new_database(paxos[1]).partition("?")[0].rpartition("/")[2]
    for server in (paxos[0], paxos[2]):
        server.create_database(name)
    log, database = new_paxos_log(paxos).replace("/postgres?", f"/{name}?"), paxos[1].url(name)
    prepare(log, database)
    code, output = drain(log, database, "--json")
    contents = json.loads(output.splitlines()[0])["log_contents"]
    assert (code, contents["in_participant"]) == (3, True)
    assert (contents["unfinished_sagas"], contents["idempotency_keys"]) == (1, 1)


@pytest.mark.parametrize("backend", ["sqlite", "postgresql"])
def test_drain_reports_but_does_not_await_sagas_of_a_separate_log(
    backend, postgres_server, tmp_path, drain
):
    log = f"sqlite:///{tmp_path}/log.db" if backend == "sqlite" else new_database(postgres_server)
    database = new_database(postgres_server)
    prepare(log, database)
    code, output = drain(log, database)
    assert code == 0
    assert "unfinished sagas (1)" in output and "nothing is unfinished" not in output
