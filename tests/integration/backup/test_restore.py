"""Backups of a running shop, restored with PostgreSQL's tools and `log restored --manifest`."""

from __future__ import annotations

import asyncio
import secrets
import shutil
from contextlib import suppress

import psycopg
import pytest
from uuid_utils import uuid7

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.admin.backup import read_manifest
from syncpoint._operations.admin.restore import complete_restore
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.registers import open_existing_log
from syncpoint.coordinator.model import Branch, Decision, Verdict, Xid
from syncpoint.participants.memory import Memory
from syncpoint.postgres import PostgreSQL
from tests.integration.backup.deployment import (
    Deployment,
    Interrupted,
    Requests,
    Service,
    archiving_deployment,
    check_copy,
    fill,
    read_transfers,
    recover_all,
    restore_dump,
    restore_dumps,
    run_tool,
    under_load,
)
from tests.support.marks import long
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import gids, query


async def leave_unfinished(source, *, prepares=False):
    """Leave a commit without completion records, a delegated decision, and maybe prepared work."""
    async with open_existing_log(source.log) as log:
        identity = await log.open()

        def new_branch(participant, transaction):
            ids = secrets.token_hex(8), transaction, secrets.token_hex(8)
            return Branch(Xid(identity.id, *ids), participant)

        committed, delegated, undecided = (str(uuid7()) for _ in range(3))
        both = tuple(new_branch(name, committed) for name in source.databases)
        await log.propose(Proposal(committed, Decision(Verdict.COMMIT, both)))
        waiting, last = new_branch("ledger", delegated), new_branch("events", delegated)
        await log.propose(Proposal(delegated, Decision(Verdict.DELEGATED, (waiting,), last)))
    for branch in (waiting, new_branch("ledger", undecided)) if prepares else ():
        with psycopg.connect(source.urls["ledger"], autocommit=True) as connection:
            connection.execute(
                f"BEGIN; INSERT INTO account VALUES ({secrets.randbelow(10**9) + 10}, 1); "
                f"PREPARE TRANSACTION '{branch.xid}'"
            )


@pytest.mark.parametrize(
    ("layout", "place", "pause"),
    [
        ("sqlite", "new servers", 0.1),
        *(
            long(layout, place, 0.0)
            for layout in ("sqlite", "colocated", "separate")
            for place in ("new servers", "same databases", "restore point")
        ),
    ],
)
async def test_backup_under_load_restores_consistently(
    postgres_servers, stack, deploy, tmp_path, layout, place, pause
):
    first, second = postgres_servers
    if place == "restore point":
        source, copies = await asyncio.to_thread(archiving_deployment, stack, deploy, layout)
    else:
        source = deploy(layout, first, second)
    service = Service(source)
    async with service.coordinator:
        await service.install()
        async with under_load(service, pause) as requests:
            earlier = set(requests.transfers)
            kind = "restore-point" if place == "restore point" else "dump"
            manifest = await source.back_up(kind, first)
    if place == "restore point":
        copy = await recover_all(source, copies, manifest, tmp_path)
    else:
        copy = source if place == "same databases" else deploy(layout, second, first)
        restore_dumps(first, manifest, copy)
    await copy.run("log", "restored", "--manifest", manifest)
    assert earlier <= set(read_transfers(copy.urls["ledger"])) < set(requests.transfers)
    await check_copy(copy, requests)


@pytest.mark.long
@pytest.mark.parametrize(
    ("early", "later", "failure"),
    [
        ("accounts", {"transfers": [2], "orders": []}, "the balances do not add up"),
        ("decision-log", {"transfers": [2], "orders": []}, "the keys do not match the data"),
        ("decision-log", {"transfers": [], "orders": [2]}, "the effects of saga order-2 are wrong"),
    ],
)
async def test_uncoordinated_dumps_fail_the_same_check(
    postgres_server, deploy, early, later, failure
):
    """One request runs between the first dump and the others."""
    source, copy = deploy("separate", postgres_server), deploy("separate", postgres_server)
    source.service = copy.service = "shop"  # without a manifest, only its name identifies it
    requests = await fill(source)
    for part in sorted(source.urls, key=lambda part: part != early):
        file = source.directory / part
        run_tool(postgres_server, "pg_dump", "-Fc", "-f", file, source.urls[part])
        restore_dump(postgres_server, file, copy.urls[part])
        if part == early:
            await fill(source, **later, install=False)
    await copy.run("log", "restored")
    everything = requests.transfers + later["transfers"], requests.orders + later["orders"]
    with pytest.raises(AssertionError, match=failure):
        await check_copy(copy, Requests(*everything))


@pytest.mark.long
@pytest.mark.parametrize("layout", ["sqlite", "colocated"])
@pytest.mark.parametrize("is_opened_early", [False, True])
async def test_restored_ends_transactions_that_were_in_flight(
    stack, deploy, tmp_path, layout, is_opened_early
):
    source, copies = await asyncio.to_thread(archiving_deployment, stack, deploy, layout)
    requests = await fill(source)
    await leave_unfinished(source, prepares=True)
    manifest = await source.back_up("restore-point", copies[0])
    copy = await recover_all(source, copies, manifest, tmp_path)
    assert len(gids(copy.urls["ledger"])) == 2
    if is_opened_early:  # as by `syncpoint list`, which takes the log for damaged
        async with open_existing_log(copy.log) as log:
            assert log is None or await log.incidents()
    await copy.run("log", "restored", "--manifest", manifest)
    await check_copy(copy, requests)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["sqlite", "separate"])
async def test_restored_refuses_foreign_parts(postgres_server, deploy, layout):
    source, copy = deploy(layout, postgres_server), deploy(layout, postgres_server)
    requests = await fill(source)
    other, manifest = [await source.back_up("dump", postgres_server) for _ in range(2)]
    restore_dumps(postgres_server, manifest, copy)

    def read_log():
        if layout == "sqlite":
            return list(copy.directory.glob("log.db"))
        return query(copy.log, "SELECT * FROM syncpoint.log ORDER BY key")

    async def assert_refused(reason, urls=copy.urls, layout=layout):
        before = read_log()
        with pytest.raises(ConfigurationError, match=reason):
            await Deployment(copy.directory, layout, urls).run(
                "log", "restored", "--manifest", manifest
            )
        assert read_log() == before

    accounts, ledger = copy.databases.values()
    await assert_refused("not restored.*'ledger'", copy.urls | {"ledger": source.urls["ledger"]})
    await assert_refused(
        "'accounts'.*'ledger'", copy.urls | {"accounts": ledger, "ledger": accounts}
    )
    await assert_refused("does not contain the database 'stock'", copy.urls | {"stock": ledger})
    lacking = {part: url for part, url in copy.urls.items() if part != "ledger"}
    await assert_refused("'ledger', which the configuration lacks", lacking)
    await assert_refused("another kind", layout="colocated" if layout == "sqlite" else "sqlite")
    for part in copy.urls:
        await assert_refused_after_swap(
            postgres_server, copy, manifest, other, part, assert_refused
        )
    if layout == "sqlite":
        file = manifest.parent / "decision-log.db"
        kept = file.rename(copy.directory / "kept")
        await assert_refused("is missing from backup")
        shutil.copy(other.parent / file.name, file)
        file.write_bytes(file.read_bytes() + bytes(4096))  # an idle log's copies can be equal
        await assert_refused("is changed, or not from backup")
        kept.replace(file)
    else:
        await assert_refused("not restored.*decision log", copy.urls | {"decision-log": source.log})
        await assert_refused("there is no decision log", copy.urls | {"decision-log": ledger})
    await copy.run("log", "restored", "--manifest", manifest)
    await check_copy(copy, requests)


async def assert_refused_after_swap(server, copy, manifest, other, part, assert_refused):
    unlink = "SELECT lo_unlink(oid) FROM pg_largeobject_metadata"
    query(copy.urls[part], unlink)
    restore_dumps(server, other, copy, part)
    await assert_refused("not restored from backup")
    restore_dumps(server, manifest, copy, part)


@pytest.mark.long
@pytest.mark.parametrize("layout", ["sqlite", "separate"])
async def test_restored_can_be_repeated_after_interruption(postgres_server, deploy, layout):
    """After each step the command ends, a service may run too early, and the command runs again."""
    source, copy = deploy(layout, postgres_server), deploy(layout, postgres_server)
    await fill(source)
    await leave_unfinished(source)
    manifest = await source.back_up("dump", postgres_server)
    for steps in range(1, 100):
        restore_dumps(postgres_server, manifest, copy)  # over the result of the previous round
        reports = []

        def report(text, reports=reports, steps=steps):
            reports.append(text)
            if len(reports) == steps:
                raise Interrupted

        coordinator = Coordinator.from_config(copy.write_config())
        with suppress(Interrupted):
            await complete_restore(coordinator, read_manifest(manifest), manifest.parent, report)
        if steps > 2:  # a coordinator can open from here on
            await fill(copy, [2], [2], install=False)
        await copy.run("log", "restored", "--manifest", manifest)
        await check_copy(copy, Requests([0, 1, 2, 3], [0, 1, 2]))
        if len(reports) < steps:
            break
    assert 5 < steps < 99


@pytest.mark.long
@pytest.mark.parametrize("layout", ["sqlite", "colocated"])
@pytest.mark.parametrize("owns_sentinels", [True, False])
async def test_restored_changes_nothing_after_services_have_resumed(
    stack, deploy, capsys, layout, owns_sentinels
):
    server = stack.enter_context(PrivateServer())
    source, admin = deploy(layout, server), deploy(layout, server)
    await fill(source)
    manifest = await source.back_up("dump", server)
    query(server.url(), f"CREATE ROLE app LOGIN PASSWORD '{server.password}'")
    query(server.url(), "GRANT pg_read_all_data, pg_write_all_data TO app")
    role = "//postgres:" if owns_sentinels else "//app:"
    urls = {part: url.replace("//postgres:", role) for part, url in admin.urls.items()}
    copy = Deployment(admin.directory, layout, urls)
    for _ in range(2):  # the same backup is restored over its first copy
        restore_dumps(server, manifest, admin)
        await copy.run("log", "restored", "--manifest", manifest.parent)
        assert "Start the services" in " ".join(capsys.readouterr().out.split())
        service = Service(admin)
        async with service.coordinator:
            await service.transfer(2)
            await copy.run("log", "restored", "--manifest", manifest)
            assert "nothing was changed" in " ".join(capsys.readouterr().out.split())
            await service.transfer(3)
        await check_copy(admin, Requests([0, 1, 2, 3], [0, 1]))
    query(server.url(), "CREATE ROLE reader IN ROLE pg_read_all_data")
    run_tool(
        server, "pg_dump", "--role=reader", "-f", admin.directory / "next", admin.urls["ledger"]
    )


@pytest.mark.long
@pytest.mark.parametrize("is_same_broker", [True, False])
async def test_restored_commits_branch_outside_the_backup_only_in_its_own_resource(
    postgres_server, deploy, is_same_broker
):
    source, copy = deploy("sqlite", postgres_server), deploy("sqlite", postgres_server)
    await fill(source)
    events, transaction = Memory("events"), str(uuid7())
    async with open_existing_log(source.log) as log:
        await log.register("events", events.store.identity, 0)
        branch = Branch(Xid((await log.open()).id, "0" * 16, transaction, "1" * 16), "events")
        await log.propose(Proposal(transaction, Decision(Verdict.COMMIT, (branch,))))
    events.store.prepared[branch.id] = branch.xid, {"sent": True}
    manifest = await source.back_up("dump", postgres_server)
    restore_dumps(postgres_server, manifest, copy)
    participants = [PostgreSQL(name, url) for name, url in copy.databases.items()]
    participants.append(events if is_same_broker else Memory("events"))
    coordinator = Coordinator(copy.log, cluster="crash", participants=participants)
    assert await complete_restore(coordinator, read_manifest(manifest), manifest.parent, print)
    async with open_existing_log(copy.log) as log:
        assert (await log.read(transaction)).record.finished
        assert not await log.incidents()
    assert ("sent" in events.committed) is is_same_broker


@pytest.mark.long
@pytest.mark.parametrize("layout", ["sqlite", "colocated"])
async def test_restored_refuses_while_a_service_runs(postgres_server, deploy, layout):
    source = deploy(layout, postgres_server)
    requests = await fill(source)
    manifest = await source.back_up("dump", postgres_server)
    restore_dumps(postgres_server, manifest, source)
    if layout == "colocated":  # or the service would be refused
        await source.run("log", "restored")
    async with Service(source).coordinator:
        with pytest.raises(ConfigurationError, match="has live members"):
            await source.run("log", "restored", "--manifest", manifest)
    await source.run("log", "restored", "--manifest", manifest)
    await check_copy(source, requests)


async def test_restore_keeps_two_databases_of_one_name_apart(postgres_server, deploy):
    source, copy = (deploy("sqlite", postgres_server) for _ in range(2))

    async def open_services(deployment):
        keys = []
        for service, url in deployment.databases.items():
            participants = [PostgreSQL("accounts", url)]
            async with Coordinator(
                deployment.log, cluster="crash", participants=participants, service=service
            ) as coordinator:
                keys.append(coordinator._require_engine().locator.get_key("accounts"))
        return keys

    keys = await open_services(source)
    manifest = await source.back_up("dump", postgres_server)
    restore_dumps(postgres_server, manifest, copy)
    await copy.run("log", "restored", "--manifest", manifest)
    async with open_existing_log(copy.log) as log:
        registered = {each.name: each.identity.rpartition(":")[2] for each in await log.resources()}
    for key, url in zip(keys, copy.databases.values(), strict=True):
        assert registered[key] in url
    assert await open_services(copy) == keys == ["accounts", "accounts~2"]
