"""An operator finds the database that a commit's successors wait for, and declares it lost."""

from __future__ import annotations

import asyncio
from urllib.parse import urlsplit

import pytest

from syncpoint import Coordinator
from syncpoint._demo.apps.transfer import MOVE
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.model import Xid
from syncpoint.postgres import PostgreSQL
from tests.integration.commands.running import run_in_thread, run_json
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.coordinator.demo_databases import ACCOUNT
from tests.support.coordinator.orphans import leave_prepared, resolve_manually
from tests.support.deadlines import expire
from tests.support.operations.server_app import ServerHarness
from tests.support.proxy import Proxy
from tests.support.waiting import PATIENCE, until

REASON = ("--reason", "the disk failed")
UNREACHABLE = f"postgresql://{CLOSED_ADDRESS}/ledger"


def declare_lost(xid):
    return "resolve", xid.transaction, "--branch", xid.branch, "lost", *REASON


def copy_config(config, name, old, new):
    assert old in config.read_text()
    path = config.with_name(f"{name}.toml")
    path.write_text(config.read_text().replace(old, new))
    return path


@pytest.fixture
def outage(config, stage):
    """The configuration with a ledger that cannot be reached."""
    return copy_config(config, "outage", stage.ledger.url, UNREACHABLE)


async def test_lost_branch_releases_live_owner_and_other_members(config, outage, stage, capsys):
    async def run(*arguments):
        return await asyncio.to_thread(run_json, outage, capsys, *arguments)

    async def transfer():
        async with owner.transaction(timeout=PATIENCE) as transaction:
            started.append(transaction)
            for name in ("accounts", "ledger"):
                connection = await owner.participant(name, PostgreSQL).connection()
                await connection.execute(MOVE, (1, ACCOUNT))

    started = []
    async with Proxy(urlsplit(stage.ledger.url).port) as proxy:
        proxied = copy_config(config, "proxied", stage.ledger.url, proxy.url(stage.ledger.url))
        owner = Coordinator.from_config(proxied)
        async with owner, Coordinator(owner.log_url, cluster=owner.cluster) as other:
            proxy.hold(b"COMMIT PREPARED")
            transferring = asyncio.create_task(transfer())
            await proxy.held.wait()
            proxy.lead_to(urlsplit(UNREACHABLE).port)
            proxy.deliver.set()  # to a closed connection
            expire(started[0])
            await transferring
            (xid,) = map(Xid.parse, stage.ledger.prepared())
            id = xid.transaction
            waits = asyncio.gather(
                *(x._require_engine().visibility.wait([id]) for x in (owner, other))
            )
            await until(
                lambda: other._require_engine().visibility.describe(id).endswith("in ledger")
            )

            assert await run_in_thread("show", id, "--config", str(outage)) == 0
            page = capsys.readouterr().out
            assert "any work that follows this commit waits for ledger\n" in page
            assert " ".join(declare_lost(xid)[:-1]) in page
            assert "would be declared lost" in (await run(*declare_lost(xid), "--dry-run"))["said"]
            assert (await run("show", id))["successors_wait_for"] == ["ledger"]
            assert not waits.done()

            assert (await run(*declare_lost(xid)))["ending"]["kind"] == "heuristic hazard"
            assert await waits == [set(), set()]
            assert id in owner._require_engine().drivers, "the owner still retries"
            detail = await run("show", id)
            assert (detail["state"], detail["successors_wait_for"]) == ("needs-person", [])
            assert REASON[1] in detail["branches"][1]["evidence"]
            assert await run_in_thread("audit", "list", "--json", "--config", str(outage)) == 0
            assert "is declared lost" in capsys.readouterr().out
            assert "already has an incident" in (await run(*declare_lost(xid)))["said"]

            assert (await run("forget", id, *REASON))["exit_code"] == 0
            assert await owner._require_engine().visibility.wait([id]) == set()
            assert "except perhaps in ledger" in (await run("show", id))["next"]
            proxy.lead_to(urlsplit(stage.ledger.url).port)
            await until(lambda: not stage.prepared())


def test_lost_branch_can_only_be_committed_if_its_database_returns(config, outage, stage, capsys):
    before = stage.ledger.balance(ACCOUNT)
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, commit=True)
    assert "ledger can be reached" in run_json(config, capsys, *declare_lost(xid))["refused"]
    assert run_json(outage, capsys, *declare_lost(xid))["exit_code"] == 0
    assert run_json(config, capsys, "forget", xid.transaction, *REASON)["exit_code"] == 4
    (command,) = run_json(config, capsys, "show", xid.transaction)["commands"]
    rollback = command.replace("commit", "rollback")
    assert "contradicts" in run_json(config, capsys, *rollback.split()[1:])["refused"]
    assert run_json(config, capsys, *command.split()[1:])["exit_code"] == 0
    assert run_json(config, capsys, "recover")["exit_code"] == 0
    assert stage.ledger.balance(ACCOUNT) == before + 1


def test_undecided_branch_cannot_be_declared_lost(config, outage, stage, capsys):
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT)
    assert "of a recorded commit" in run_json(outage, capsys, *declare_lost(xid))["refused"]
    assert run_json(config, capsys, "recover")["exit_code"] == 0


def test_empty_replacement_opens_after_lost_branch_is_acknowledged(config, stage, database, capsys):
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, commit=True)
    resolve_manually(stage.ledger.url, "ROLLBACK", xid)
    replaced = copy_config(config, "replaced", stage.ledger.url, database)
    assert main(["recover", "--config", str(replaced)]) != 0
    assert "resolve ID --branch B lost" in capsys.readouterr().err
    without = config.with_name("without.toml")
    without.write_text(config.read_text().partition("[participants.ledger]")[0])
    assert "not checked" in run_json(without, capsys, *declare_lost(xid), "--dry-run")["said"]
    assert run_json(without, capsys, *declare_lost(xid))["exit_code"] == 0
    assert run_json(without, capsys, "forget", xid.transaction, *REASON)["exit_code"] == 0
    assert run_json(replaced, capsys, "recover")["exit_code"] == 0


def test_recovery_ends_wait_for_branch_that_its_database_lacks(config, stage, capsys):
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, commit=True)
    resolve_manually(stage.ledger.url, "ROLLBACK", xid)
    assert run_json(config, capsys, "show", xid.transaction)["successors_wait_for"] == ["ledger"]
    assert run_json(config, capsys, "recover")["exit_code"] == 4
    assert run_json(config, capsys, "show", xid.transaction)["successors_wait_for"] == []


async def test_dashboard_names_awaited_database_and_declares_it_lost(config, outage, stage):
    (xid,) = await asyncio.to_thread(
        leave_prepared, config, stage.ledger, account=ACCOUNT, commit=True
    )
    resolve_manually(stage.ledger.url, "ROLLBACK", xid)
    coordinator = Coordinator.from_config(outage)
    server = ServerHarness(config.parent, coordinator)
    client = server.client(server.token(Role.RESOLVER))
    page = f"/transactions/{xid.transaction}"
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        assert "waits for <b>ledger</b>" in (await client.get(page)).text
        detail = (await client.get(f"/api/v1{page}")).json()
        assert detail["options"][-1]["label"] == "Declare lost in ledger"
        order = {"verb": "lost", "branch": xid.branch, "reason": REASON[1], "dry_run": False}
        await client.post(f"/api/v1{page}/resolve", json=order | {"version": detail["version"]})
        text = (await client.get(page)).text
        assert "declared lost by" in text and "waits for <b>ledger</b>" not in text
    finally:
        await coordinator.close()
