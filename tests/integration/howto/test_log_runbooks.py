"""The commands of the pages on moving, failover and the decision log, run on real servers."""

from __future__ import annotations

import asyncio
import re
from contextlib import ExitStack, closing, suppress

import pytest

from syncpoint import ConfigurationError, Coordinator, LogFull, LogUnavailable
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.stores.operations import KVTransaction, Put
from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from syncpoint.testing import crash_at
from tests.integration.backup.deployment import (
    HELD,
    Deployment,
    Requests,
    Service,
    check_copy,
    fill,
)
from tests.integration.howto.page import blocks
from tests.integration.howto.runbook import Section, Shell
from tests.support.servers.etcd import connected
from tests.support.servers.etcdctl import find_etcdctl
from tests.support.servers.postgres import (
    gids,
    query,
    set_synchronous_standby,
)
from tests.support.servers.replicas import STANDBY, Standby
from tests.support.waiting import until

pytestmark = pytest.mark.long

PASSWORD = "s3cret-of-the-test"


@pytest.fixture
def shell(tmp_path):
    shell = Shell(tmp_path)
    shell.names["PASSWORD"] = PASSWORD
    shell.variables |= {"PGUSER": "app", "PGPASSWORD": PASSWORD}
    return shell


@pytest.fixture
def start_server(shell):
    """Yield a function that starts a server with ordinary roles, in place of a page's host."""
    with ExitStack() as stack:

        def start(host):
            server = stack.enter_context(EmbeddedServer())
            for role in ("app", "log"):
                query(server.url(), f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'")
            for name in ("shop", "ledger"):
                query(server.url(), f"CREATE DATABASE {name} OWNER app")
            shell.names[host] = server.address
            shell.paths.append(find_binaries(server.major))
            return server

        yield start


def deploy(shell, log, accounts, ledger):
    """Write `syncpoint.toml` with a log's URL and the hosts of the two databases."""
    urls = {
        "decision-log": log,
        "accounts": f"postgresql://app:PASSWORD@{accounts}/shop",
        "ledger": f"postgresql://app:PASSWORD@{ledger}/ledger",
    }
    urls = {name: shell.substitute(url) for name, url in urls.items()}
    deployment = Deployment(shell.directory, "separate", urls)
    deployment.write_config()
    return deployment


async def leave_unfinished_work(deployment):
    """Crash a service that has a running saga, and a transfer that is decided but prepared."""
    await fill(deployment)
    service = Service(deployment)
    service.may_continue.clear()
    async with service.coordinator:
        await service.order.with_id(HELD).start(HELD, False)
        await service.is_holding.wait()
        async with crash_at(service.coordinator, "decide:after"):
            await service.transfer(2)
    assert any(map(gids, deployment.databases.values()))
    return Requests([0, 1, 2], [0, 1], has_held_saga=True)


async def test_log_moves_from_sqlite_to_postgresql(shell, start_server, tmp_path):
    section = Section("moving", "Move the decision log, as from SQLite to PostgreSQL")
    server = start_server("db.example")
    shell.names["/var/lib"] = str(tmp_path)
    copy = section.command("log copy")
    *_, source, target = copy.split()
    old = deploy(shell, source, "db.example", "db.example")
    requests = await leave_unfinished_work(old)
    await shell.run("syncpoint token create prometheus --role reader")
    assert "may not create" in await shell.run(copy, code=2)
    new = deploy(shell, target, "db.example", "db.example")
    shell.variables["ADMIN_URL"] = server.url("shop")
    await shell.run(Section("decision-log", "PostgreSQL").command("schema"))
    await shell.run(copy)
    await shell.run(section.command("check"))
    await shell.run(section.command("recover"))
    await check_copy(new, requests)
    assert "prometheus" in await shell.run("syncpoint token list")
    with pytest.raises(ConfigurationError, match=r"copied|moved"):
        await Service(old).coordinator.open()


async def test_database_moves_with_its_log(shell, start_server):
    (script,) = Section("moving", "Move a database to another server").scripts
    start_server("old.example")
    target = start_server("new.example").url("shop")
    old = deploy(shell, "postgresql://app:PASSWORD@old.example/shop", "old.example", "old.example")
    old.service = "shop"
    requests = await leave_unfinished_work(old)
    query(target, "CREATE TABLE transfer (conflict int)")
    assert "already exists" in await shell.run(script, code=3)
    query(target, "DROP TABLE transfer")
    await shell.run(script)
    new = deploy(shell, "postgresql://app:PASSWORD@new.example/shop", "new.example", "old.example")
    new.service = "shop"
    await shell.run("syncpoint check")
    requests.transfers.append(3)
    requests.orders.append(2)
    await check_copy(new, requests)


@pytest.fixture
async def standby(shell, start_server):
    """A synchronous standby, `db2`, of the server `db1`."""
    primary = start_server("db1")
    with closing(Standby(primary)) as standby:
        await asyncio.to_thread(standby.start)
        shell.names["db2"] = standby.address
        set_synchronous_standby(primary.url(), STANDBY)
        state = "SELECT sync_state FROM pg_stat_replication"
        await until(lambda: query(primary.url(), state) == [("sync",)])
        yield standby


async def acknowledge_incidents(shell, listing):
    forget = Section("failover", "Restarting after the log fails over").command("forget")
    for incident in sorted(set(re.findall(r"run: syncpoint forget (\S+)", listing))):
        await shell.run(forget.replace("ID", incident))
    assert "forget" not in await shell.run("syncpoint list")


async def test_process_continues_after_a_lossless_failover(shell, standby, monkeypatch):
    (config,) = blocks(Section("failover", "What to configure").text, "toml")
    path = shell.directory / "syncpoint.toml"
    path.write_text(shell.substitute(config))
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    coordinator = Coordinator.from_config(path)

    @coordinator.transactional(
        idempotency_key=lambda statement: statement, attempts=10, record_result=True
    )
    async def execute(statement: str) -> None:
        connection = await coordinator.participant("shop").connection()
        await connection.execute(statement)

    async with coordinator:
        await execute("CREATE TABLE sale AS SELECT 1 AS id")
        await shell.run("syncpoint check")
        await asyncio.to_thread(standby.replace_origin)
        await shell.run("syncpoint recover --wait 60")
        await execute("CREATE TABLE sale AS SELECT 1 AS id")
        await execute("INSERT INTO sale VALUES (2)")
        listing = await shell.run("syncpoint list")
        assert "promoted" in listing
        await acknowledge_incidents(shell, listing)
    assert query(standby.url("shop"), "SELECT id FROM sale ORDER BY id") == [(1,), (2,)]


async def test_services_restart_after_the_log_fails_over(shell, standby):
    section = Section("failover", "Restarting after the log fails over")
    old = deploy(shell, "postgresql://app:PASSWORD@db1/shop", "db1", "db1")
    requests = await leave_unfinished_work(old)
    await asyncio.to_thread(standby.replace_origin)
    new = deploy(shell, "postgresql://app:PASSWORD@db2/shop", "db2", "db2")
    await shell.run(section.command("log restored"))
    report = await shell.run(section.command("recover"), code=4)
    assert "restored" in await shell.run(section.command("list"))
    # The report also has a heuristic hazard for each commit whose completion was not yet logged.
    await acknowledge_incidents(shell, report)
    await check_copy(new, requests)


async def test_maintenance_commands_run_on_a_used_log(shell, start_server):
    start_server("db.example")
    shop = deploy(shell, "postgresql://app:PASSWORD@db.example/shop", "db.example", "db.example")
    await fill(shop)
    with shop.write_config().open("a") as config:
        config.write("[settings]\nkey_retention = 3600\n")
    (shorten,) = Section("decision-log", "Lowering retention").scripts
    assert "key_retention of existing data from 86400 to 3600" in await shell.run(shorten)
    (repair,) = Section("decision-log", "A clock that is ahead").scripts
    assert "it was not changed" in await shell.run(repair)


async def test_paxos_database_is_replaced(shell, start_server):
    section = Section("decision-log", "Paxos: several PostgreSQL databases")
    servers = [start_server(f"db{number}") for number in range(1, 5)]
    for server in servers:
        query(server.url(), "GRANT CREATE ON DATABASE shop TO log")
    (url,) = re.findall(r"`(paxos://.+?)`", section.text)
    old = deploy(shell, url, "db1", "db1")
    await shell.run(section.command("log create"))
    requests = await fill(old)
    servers[2].kill()
    new = deploy(shell, url.replace("db3", "db4"), "db1", "db1")
    await shell.run(section.command("log create"))
    servers[1].kill()
    await check_copy(new, requests)


@pytest.fixture
def small_etcd(shell, tmp_path):
    (tmp_path / "etcdctl").symlink_to(find_etcdctl())
    shell.paths.append(tmp_path)
    with EmbeddedEtcd(1, {"quota-backend-bytes": str(2 << 20)}) as etcd:
        shell.names["a:2379"] = etcd.endpoints
        shell.variables["ETCDCTL_ENDPOINTS"] = etcd.endpoints
        yield etcd


async def test_etcd_user_can_use_the_log(shell, small_etcd):
    (script,) = Section("decision-log", "Authentication").scripts
    await shell.run("etcdctl user add root:PASSWORD; etcdctl auth enable")
    shell.variables["ETCDCTL_USER"] = f"root:{PASSWORD}"
    await shell.run(script)
    url = shell.substitute("etcd://syncpoint:PASSWORD@a:2379/shop")
    async with Coordinator(url, cluster="shop") as coordinator, coordinator.lock("stock"):
        assert "shop/" in await shell.run("etcdctl get --prefix --keys-only shop/")


async def test_full_etcd_accepts_writes_again(shell, small_etcd):
    (script,) = Section("decision-log", "Quota and NOSPACE").scripts
    url = small_etcd.url("shop")
    (shell.directory / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{url}"\n')
    overwrite = KVTransaction(then=(Put(b"other/key", bytes(100_000)),))
    async with connected(small_etcd.url("other")) as client:

        async def is_full():
            with suppress(LogFull, LogUnavailable):
                await client.perform(overwrite)
            (status,) = await client.status()
            return status.errors

        await until(is_full)
        assert "etcdctl compact" in await shell.run("syncpoint check --json", code=2)
        await shell.run(script)
        (status,) = await client.status()
        assert status.size < 400_000, "only the key's latest value remains"
        await client.perform(overwrite)
