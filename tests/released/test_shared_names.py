"""Two services call their databases `db`, and one crashes after a commit decision."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.released.processes import Process
from tests.support.marks import long
from tests.support.servers.postgres import new_database

SERVICE = """
import asyncio, os, sys
from syncpoint import Coordinator
from syncpoint.coordinator.runtime import failpoint
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

log, url, point = sys.argv[1:]
database = (MySQL if url.startswith(("mysql", "mariadb")) else PostgreSQL)("db", url)
coordinator = Coordinator(log, cluster="shop", participants=[database])

def crash(reached):
    if reached == point:
        print('{"result": "crashed"}', flush=True)
        os._exit(0)

async def main():
    await coordinator.open(sweep=False)
    while line := await asyncio.to_thread(sys.stdin.readline):
        if "sell" in line:
            failpoint.install(crash)
            async with coordinator.transaction() as transaction:
                assert transaction.id
                async with (await database.connection()).cursor() as cursor:
                    await cursor.execute("UPDATE account SET balance = 7")
        print('{"result": "open"}', flush=True)
    await coordinator.close()

asyncio.run(main())
"""


@pytest.fixture
def urls(request):
    get = request.getfixturevalue
    if request.param == "mysql":
        return get("mysql_database").url, get("second_mysql_database").url
    if request.param == "one server":
        return get("database"), new_database(get("postgres_server"))
    return get("database"), get("second_database")


def create_service(log, url):
    kind = PostgreSQL if url.startswith("postgres") else MySQL
    return Coordinator(log, cluster="shop", participants=[kind("db", url)])


@pytest.mark.parametrize("point", ["decide:after", long("commit:after")])
@pytest.mark.parametrize("urls", ["one server", long("two servers"), "mysql"], indirect=True)
@pytest.mark.parametrize(
    "versions",
    [
        "0.5.0 0.5.0",
        "present present",
        *map(long, ("0.6.0 0.6.0", "0.7.0 0.7.0", "0.8.0 0.8.0")),
        *map(long, ("0.9.0 present", "present 0.9.0")),
    ],
)
async def test_service_restarts_and_finishes_its_commit(
    install_version, versions, urls, point, tmp_path
):
    log = f"sqlite:///{tmp_path}/log.db"

    def start(index):
        version = install_version(versions.split()[index])
        return Process(version, "-c", SERVICE, log, urls[index], point, cwd=tmp_path, variables={})

    with start(0) as first:
        first.call("open")
        with start(1) as second:
            second.call("open")
            assert first.call("sell") == "crashed"
    stock, payments = (create_service(log, url) for url in urls)
    try:
        await stock.open(sweep=False)
        await payments.open(sweep=False)
        assert not (await payments.recover()).incidents
        if versions == "present present":  # it does not wait for the other database's commit
            async with payments.snapshot(*payments.participants):
                pass
        report = await stock.recover()
        assert report.clean and not report.incidents
        async with stock.transaction():
            connection = await stock.participants[0].connection()
            async with connection.cursor() as cursor:
                await cursor.execute("SELECT max(balance) FROM account")
                assert await cursor.fetchone() == (7,)
    finally:
        await payments.close()
        await stock.close()
