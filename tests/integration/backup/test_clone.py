"""A log that is restored from a manifest and its original leave each other's work alone."""

from __future__ import annotations

import asyncio
import json
import secrets
from contextlib import closing, suppress
from contextvars import Context

import httpx
import pytest
from uuid_utils import uuid7

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint._operations.admin.backup import read_manifest
from syncpoint._operations.admin.restore import complete_restore
from syncpoint._operations.cli import app
from syncpoint.coordinator.log.postgresql.copies import LogOrigin
from syncpoint.coordinator.log.registers import open_existing_log
from syncpoint.coordinator.model import Xid
from syncpoint.coordinator.stores.postgresql import backup_sentinels
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.relay.batches import BatchPublisher
from syncpoint.participants.kafka.twophase.transactional_ids import IdAssignment
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import Memory
from tests.integration.backup.deployment import (
    Deployment,
    Interrupted,
    Service,
    archiving_deployment,
    fill,
    read_transfers,
    recover_all,
    restore_dumps,
    run_tool,
)
from tests.support.marks import long
from tests.support.participants.http.services import SECRET, SETTINGS, Payments, serving
from tests.support.participants.kafka.outbox import Shop, check_exactly_once, create_outbox_table
from tests.support.participants.kafka.sending import open_cluster, values, wait_for_markers
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import gids, query
from tests.support.servers.replicas import Standby
from tests.support.waiting import PATIENCE


async def read_id(deployment):
    async with open_existing_log(deployment.log) as log:
        return (await log.open()).id


async def read_incidents(deployment):
    async with open_existing_log(deployment.log) as log:
        return list(await log.incidents())


async def restore(server, manifest, copy):
    restore_dumps(server, manifest, copy)
    await copy.run("log", "restored", "--manifest", manifest)
    return copy


async def is_rolled_back(owner, *, by):
    """Prepare a branch of `owner`, and recover with the other's log and the owner's ledger."""
    ledger = owner.urls["ledger"]
    xid = Xid(await read_id(owner), secrets.token_hex(8), str(uuid7()), secrets.token_hex(8))
    query(ledger, f"BEGIN; INSERT INTO transfer VALUES ('x'); PREPARE TRANSACTION '{xid}'")
    mistaken = Deployment(by.directory, by.layout, by.urls | {"ledger": ledger})
    coordinator = Coordinator.from_config(mistaken.write_config())
    await coordinator.open(sweep=False)
    try:
        await coordinator.recover()
    finally:
        await coordinator.close()
    return str(xid) not in gids(ledger)


@pytest.mark.parametrize("layout", ["colocated", long("sqlite"), long("separate")])
async def test_clones_and_original_leave_each_others_branches_alone(
    postgres_server, deploy, layout
):
    source, first, second, third = (deploy(layout, postgres_server) for _ in range(4))
    await fill(source)
    manifest = await source.back_up("dump", postgres_server)
    await restore(postgres_server, manifest, first)
    await restore(postgres_server, manifest, second)
    await restore(postgres_server, await first.back_up("dump", postgres_server), third)
    assert await is_rolled_back(first, by=first)
    for owner, other in (source, first), (first, source), (first, second), (first, third):
        assert not await is_rolled_back(owner, by=other)


@pytest.mark.parametrize(
    "place", [long("same server"), "new server", long("restore point"), long("lossless")]
)
async def test_copied_log_refuses_services_until_it_is_restored(
    postgres_servers, stack, deploy, tmp_path, place
):
    first, second = postgres_servers
    if place.endswith("server"):
        source = deploy("separate", first)
        await fill(source)
        manifest = await source.back_up("dump", first)
        copy = deploy("separate", first if place == "same server" else second)
        restore_dumps(first, manifest, copy)
    else:
        source, copies = await asyncio.to_thread(archiving_deployment, stack, deploy, "separate")
        if place == "lossless":
            source.urls["decision-log"] += "?failover=lossless"
        await fill(source)
        manifest = await source.back_up("restore-point", first)
        copy = await recover_all(source, copies, manifest, tmp_path)
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="log restored --manifest"):
            await Service(copy).coordinator.open()
    await copy.run("log", "restored", "--manifest", manifest)
    assert not await is_rolled_back(source, by=copy)


@pytest.mark.long
async def test_log_that_is_restored_without_its_manifest_keeps_its_branches(
    postgres_server, deploy
):
    source, copy = deploy("separate", postgres_server), deploy("separate", postgres_server)
    await fill(source)
    restore_dumps(postgres_server, await source.back_up("dump", postgres_server), copy)
    await copy.run("log", "restored")
    assert await is_rolled_back(source, by=copy)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["sqlite", "colocated"])
async def test_interrupted_restore_leaves_the_original_alone(postgres_server, deploy, layout):
    source = deploy(layout, postgres_server)
    await fill(source)
    manifest = await source.back_up("dump", postgres_server)
    for steps in range(2, 5):
        copy = deploy(layout, postgres_server)
        restore_dumps(postgres_server, manifest, copy)
        reports = []

        def report(text, reports=reports, steps=steps):
            reports.append(text)
            if len(reports) == steps:
                raise Interrupted

        coordinator = Coordinator.from_config(copy.write_config())
        with pytest.raises(Interrupted):
            await complete_restore(coordinator, read_manifest(manifest), manifest.parent, report)
        assert not await is_rolled_back(source, by=copy)
        before = await read_id(copy)
        await copy.run("log", "restored", "--manifest", manifest)
        assert await read_id(copy) == before


@pytest.mark.long
async def test_older_copy_of_a_file_takes_the_id_of_the_log_that_it_replaces(
    postgres_server, deploy
):
    source = deploy("sqlite", postgres_server)
    await fill(source)
    manifest = await source.back_up("dump", postgres_server)
    await restore(postgres_server, manifest, source)
    before = await read_id(source)
    await source.run("log", "restore", manifest.parent / "decision-log.db", "--force")
    assert await read_id(source) == before != read_manifest(manifest).log


@pytest.mark.parametrize("event", ["failover", long("rename"), long("move")])
async def test_sentinel_of_a_killed_backup_does_not_stop_the_original(stack, tmp_path, event):
    server = stack.enter_context(PrivateServer({}))
    urls = {name: server.create_database(name) for name in ("accounts", "ledger")}
    source = Deployment(tmp_path, "colocated", urls)
    await fill(source)
    backup = read_manifest(await source.back_up("dump", server)).id
    for name, url in urls.items():
        query(url, f"{backup_sentinels.create_sql(backup, name)}; CHECKPOINT")
    if event == "failover":
        standby = stack.enter_context(closing(Standby(server)))
        standby.take()
        standby.replace_origin()
        log = standby.url("accounts")
    elif event == "rename":
        query(server.url(), "ALTER DATABASE accounts RENAME TO renamed")
        log = server.url("renamed")
    else:
        log = urls["ledger"]
        line = ["log", "copy", source.log, log]
        assert await asyncio.to_thread(app, line, standalone_mode=False) == 0
    async with Coordinator(log, cluster="crash", participants=[Memory("stock")]):
        pass


def test_new_server_with_the_same_table_oid_is_a_copy_unless_it_was_upgraded():
    stored = LogOrigin("log", 16390, cluster=1, major_version=15, backup="syncpoint_1")
    assert LogOrigin("log", 16390, cluster=2, major_version=15, backup="").is_copy_of(stored)
    assert not LogOrigin("log", 16390, cluster=2, major_version=17, backup="").is_copy_of(stored)


async def test_copy_is_refused_although_its_sentinel_is_unreadable(stack, deploy):
    server = stack.enter_context(PrivateServer({}))
    source = deploy("colocated", server)
    copy = deploy("colocated", server)
    await fill(source)
    dump = (await source.back_up("dump", server)).with_name("accounts.dump")
    run_tool(server, "pg_restore", "--no-acl", "--no-comments", "-d", copy.log, dump)
    query(
        copy.log,
        f"CREATE ROLE staging LOGIN PASSWORD '{server.password}';"
        "GRANT ALL ON SCHEMA syncpoint TO staging; GRANT ALL ON syncpoint.log TO staging;"
        "GRANT ALL ON ALL SEQUENCES IN SCHEMA syncpoint TO staging",
    )
    log = copy.log.replace("//postgres:", "//staging:")
    with pytest.raises(ConfigurationError, match="is a copy from"):
        async with Coordinator(log, cluster="crash", participants=[Memory("stock")]):
            pass


async def test_called_service_refuses_the_clone_of_its_caller(postgres_server, deploy):
    source = deploy("colocated", postgres_server)
    copy = deploy("colocated", postgres_server)
    await fill(source, (), ())
    payments = Payments(source.log, source.urls["ledger"])

    async def pay(deployment):
        services = Services("services", url, secret=SECRET)
        caller = Coordinator(
            deployment.log, cluster="shop", participants=[services], settings=SETTINGS
        )
        client = httpx.AsyncClient(transport=services.transport())
        async with caller, client, caller.transaction():
            await client.post(f"{url}/give?amount=1&who=0", timeout=PATIENCE)

    async with payments.coordinator, serving(payments.app) as url:
        await pay(source)
        await restore(postgres_server, await source.back_up("dump", postgres_server), copy)
        with pytest.raises(TransactionError, match="this service uses log"):
            await pay(copy)
        await pay(source)
    assert query(source.urls["ledger"], "SELECT sum(balance) FROM account") == [(2,)]
    assert await read_incidents(copy) == []


class KafkaDeployment(Deployment, kw_only=True):
    """A deployment that also has the Kafka participant `events`."""

    servers: str

    def write_config(self):
        path = super().write_config()
        table = f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{self.servers}"\n'
        path.write_text(path.read_text() + table + 'mode = "prepared"\n')
        return path

    def connect(self):
        events = Kafka("events", self.servers, mode="prepared", request_timeout=PATIENCE)
        return Coordinator(self.log, cluster="crash", participants=[events]), events

    async def send(self, topic, note):
        coordinator, events = self.connect()
        async with coordinator:
            await coordinator.recover()
            async with coordinator.transaction():
                await events.send(topic, note)

    async def read_assignments(self):
        async with open_existing_log(self.log) as log:
            notes = (await log.read_metadata()).items()
        return [IdAssignment(*json.loads(note)) for name, note in notes if "events/" in name]


@pytest.fixture
async def with_kafka(postgres_server, deploy, broker, topic):
    """An original that has sent a record, and an empty deployment with the same broker."""
    source, copy = (
        KafkaDeployment(each.directory, each.layout, each.urls, servers=broker.bootstrap_servers)
        for each in (deploy("sqlite", postgres_server) for _ in range(2))
    )
    await fill(source)
    await source.send(topic, b"before")
    return source, copy


@pytest.mark.long
@pytest.mark.parametrize("later_sales", [0, 12])
async def test_backup_with_an_unfinished_kafka_commit_restores_under_new_names(
    postgres_server, with_kafka, topic, later_sales
):
    source, copy = with_kafka
    is_committing = asyncio.Event()
    may_commit = asyncio.Event()

    class SlowKafka(Kafka):
        def commit_at_once(self, branch):
            return None

        async def commit(self, branch):
            is_committing.set()
            await may_commit.wait()
            return await super().commit(branch)

    events = SlowKafka("events", source.servers, mode="prepared", request_timeout=PATIENCE)
    ledger = PostgreSQL("ledger", source.urls["ledger"])
    coordinator = Coordinator(source.log, cluster="crash", participants=[ledger, events])

    @coordinator.transactional(timeout=PATIENCE)
    async def sell(note):
        await (await ledger.connection()).execute("INSERT INTO transfer VALUES ('7')")
        await events.send(topic, note)

    async with coordinator, asyncio.TaskGroup() as tasks:
        selling = tasks.create_task(sell(b"sold"))
        await asyncio.wait_for(is_committing.wait(), PATIENCE)
        manifest = await source.back_up("dump", postgres_server)
        may_commit.set()
        await selling
        for number in range(later_sales):  # these reuse the transactional id
            await wait_for_markers(source.servers)
            await sell(b"%d" % number)
    await restore(postgres_server, manifest, copy)
    await copy.send(topic, b"clone")
    assert 7 in read_transfers(copy.urls["ledger"])
    sent = values(await read_committed(source.servers, topic))
    assert sent == {"before", "sold", "clone", *map(str, range(later_sales))}
    incidents = await read_incidents(copy)
    assert len(incidents) == bool(later_sales)
    assert all("in progress during the backup" in each.evidence for each in incidents)


async def test_clone_takes_over_no_producer_of_its_original(postgres_server, with_kafka, topic):
    source, copy = with_kafka
    await restore(postgres_server, await source.back_up("dump", postgres_server), copy)
    (inherited,) = await copy.read_assignments()
    await wait_for_markers(source.servers)
    async with open_cluster(source.servers) as cluster:
        before = await cluster.describe(inherited.transactional_id)
        await copy.send(topic, b"clone")
        assert await cluster.describe(inherited.transactional_id) == before
    assert await read_incidents(copy) == []


@pytest.mark.long
@pytest.mark.parametrize("is_aborted", [False, True])
async def test_open_kafka_transaction_of_original_is_reported_and_aborted_only_on_request(
    postgres_server, with_kafka, topic, is_aborted
):
    source, copy = with_kafka
    manifest = await source.back_up("dump", postgres_server)
    coordinator, events = source.connect()
    with suppress(TransactionAborted):
        async with coordinator, coordinator.transaction(timeout=PATIENCE):
            await (await events.send(topic, b"after"))
            await restore(postgres_server, manifest, copy)
            await asyncio.create_task(copy.send(topic, b"clone"), context=Context())
            (incident,) = await read_incidents(copy)
            assert "events has 1 of its open transactions" in incident.evidence
            if is_aborted:
                await copy.run("log", "restored", "--manifest", manifest, "--abort-original")
                assert values(await read_committed(source.servers, topic)) == {"before", "clone"}
                await (await events.send(topic, b"fenced"))
            else:
                await copy.run("forget", incident.gid, "--reason", "a clone")
    assert await read_incidents(copy) == []
    assert ("after" in values(await read_committed(source.servers, topic))) is not is_aborted


@pytest.mark.long
async def test_broker_that_is_not_configured_is_reported_until_it_is_checked(
    postgres_server, with_kafka
):
    source, copy = with_kafka
    manifest = await source.back_up("dump", postgres_server)
    await restore(postgres_server, manifest, Deployment(copy.directory, copy.layout, copy.urls))
    (incident,) = await read_incidents(copy)
    assert "events could not be checked" in incident.evidence
    await copy.run("log", "restored", "--manifest", manifest)
    assert await read_incidents(copy) == []


@pytest.mark.long
async def test_relay_finishes_the_batch_that_its_original_began(
    stock_server, deploy, broker, topic
):
    source, copy = deploy("sqlite", stock_server), deploy("sqlite", stock_server)
    ledger = create_outbox_table(source.urls["ledger"])
    shop = Shop(ledger, broker.bootstrap_servers, log=source.log)
    async with shop.coordinator:
        await shop.send(topic, [("key", 1)])
        async with shop.coordinator.transaction():
            publisher = BatchPublisher(shop.coordinator, shop.events._outbox)
            await publisher.create(await shop.ledger.connection(), [])
    await restore(stock_server, await source.back_up("dump", stock_server), copy)
    shop = Shop(copy.urls["ledger"], broker.bootstrap_servers, log=copy.log)
    async with shop.coordinator:
        for _ in range(2):
            await shop.relay().once()
    await check_exactly_once(broker.bootstrap_servers, topic, [("key", 1)])
