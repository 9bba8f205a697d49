"""Restores and promotions of PostgreSQL are recorded, and shown until they are acknowledged."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from types import SimpleNamespace

import pytest

from syncpoint import Coordinator
from syncpoint._operations import cli
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.server.api.attention import list_attention_items
from syncpoint._operations.server.monitor.poller import PollResult
from syncpoint.coordinator import metrics
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, Proposal, Recorded
from syncpoint.coordinator.log.incidents import acknowledge_promotion, pending_promotions
from syncpoint.coordinator.log.kv import metadata
from syncpoint.coordinator.log.postgresql.timelines import find_recovery_target
from syncpoint.coordinator.model import ABORT, Xid
from tests.integration.conformance.log_suite import LogHarness
from tests.support.coordinator.rollbacks import assert_fenced, decide
from tests.support.marks import long
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import DATABASE, clean_database, new_log, query
from tests.support.servers.replicas import BaseBackup, Standby
from tests.support.waiting import until

LOSSLESS = "&failover=lossless"


@pytest.fixture
def server():
    with PrivateServer() as server:
        yield server


def create_harness(url):
    return LogHarness(lambda: open_log(url)[0])


async def test_older_copy_stays_fenced_after_a_restart(server):
    harness = create_harness(new_log(server))
    log = await harness.open()
    backup = BaseBackup(server)
    await asyncio.to_thread(backup.take)
    lost = await decide(harness, log)
    await asyncio.to_thread(server.stop)
    backup.port = server.port
    with backup:
        with pytest.raises(LogUnavailable, match=r"older copy.*is recorded in the log"):
            await log.read(lost)
        await assert_fenced(harness, lost)
        await harness.close()


@pytest.mark.parametrize(
    "target", [long("recovery_target = 'immediate'\nrecovery_target_action = promote"), ""]
)
async def test_lossless_log_notices_a_restore_while_no_process_runs(server, target):
    harness = create_harness(new_log(server) + LOSSLESS)
    log = await harness.open()
    backup = BaseBackup(server)
    await asyncio.to_thread(backup.take)
    lost = await decide(harness, log)
    await harness.close()
    await asyncio.to_thread(server.stop)
    (backup._data / "recovery.signal").touch()
    with (backup._data / "postgresql.auto.conf").open("a") as settings:
        settings.write(f"restore_command = 'false'\n{target}\n")
    backup.port = server.port
    with backup:
        await until(lambda: query(backup.url(), "SELECT pg_is_in_recovery()") == [(False,)])
        await assert_fenced(harness, lost)
        await assert_fenced(harness, lost)  # a second process adds no incident
        await harness.close()


async def start_timeline(server, log):
    """Restart the server as a standby, promote it, and wait until the log has reconnected."""

    async def is_connected():
        with suppress(LogUnavailable):
            return await log.read_metadata()

    await asyncio.to_thread(server.stop)
    (server._data / "standby.signal").touch()
    await asyncio.to_thread(server.start)
    query(server.url(), "SELECT pg_promote()")
    await until(is_connected)


def run_before_next_call(monkeypatch, name, action):
    original = getattr(metadata, name)

    async def delayed(*arguments):
        monkeypatch.setattr(metadata, name, original)
        await action()
        return await original(*arguments)

    monkeypatch.setattr(metadata, name, delayed)


async def test_promotion_is_recorded_while_an_earlier_one_is_acknowledged(server, monkeypatch):
    harness = create_harness(new_log(server) + LOSSLESS)
    log = await harness.open()
    await start_timeline(server, log)
    await log.incidents()
    (earlier,) = pending_promotions(await log.read_metadata())
    await start_timeline(server, log)
    run_before_next_call(monkeypatch, "exchange", lambda: acknowledge_promotion(log, earlier))
    await log.incidents()
    (promotion,) = pending_promotions(await log.read_metadata())
    assert "from timeline 2 to 3" in promotion.evidence
    await harness.close()


async def test_slow_process_does_not_store_an_earlier_timeline(server, monkeypatch):
    async def record_next_timeline():
        await start_timeline(server, log)
        await harness.open()

    harness = create_harness(new_log(server) + LOSSLESS)
    log = await harness.open()
    await start_timeline(server, log)
    run_before_next_call(monkeypatch, "read_metadata", record_next_timeline)
    for _ in range(2):
        await log.incidents()
    (promotion,) = pending_promotions(await log.read_metadata())
    assert "from timeline 1 to 3" in promotion.evidence
    await harness.close()


def test_timeline_history_names_only_recent_recovery_targets():
    history = '1\t0/3000000\tat restore point "x"\n\n2\t0/4000000\tno recovery target specified\n'
    assert find_recovery_target(history, 1) == 'at restore point "x"'
    assert find_recovery_target(history, 2) == ""


@pytest.mark.long
@pytest.mark.parametrize(
    ("option", "kind", "exit_code"), [("", "restored", 4), long(LOSSLESS, "promoted", 0)]
)
def test_log_promotion_is_shown_until_acknowledged(
    server, tmp_path, capsys, option, kind, exit_code
):
    url = new_log(server) + option

    async def promote(standby):
        harness = create_harness(url)
        await decide(harness, await harness.open())
        undecided = harness.draw()
        await harness.close()
        await standby.catch_up()
        query(standby.url(), "SELECT pg_promote()")
        return undecided

    async def observe(url, undecided):
        async with Coordinator(url, cluster="shop", participants=[]) as coordinator:
            result = await coordinator._require_engine().log.propose(Proposal(undecided, ABORT))
            assert isinstance(result, Recorded if option else BelowHorizon)
            state = SimpleNamespace(sweep=await coordinator.recover())
            assert metrics._incidents(state) == {("decision log", kind): 1}
            (item,) = list_attention_items(
                PollResult(snapshot=await take_snapshot(coordinator))
            ).needs
            assert item.kind == kind
            return item.subject

    def run(*arguments):
        code = cli.main([*arguments, "--config", str(tmp_path / "syncpoint.toml")])
        return code, capsys.readouterr().out

    with Standby(server) as standby:
        undecided = asyncio.run(promote(standby))
        promoted = url.replace(server.url(), standby.url())
        (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{promoted}"\n')
        gid = asyncio.run(observe(promoted, undecided))
        commands = ["recover"], ["recover", "--json"], ["list"], ["list", "--json"]
        for arguments in (*commands, ["check", "--json"]):
            assert f"syncpoint forget {gid}" in run(*arguments)[1], arguments
        assert run("recover")[0] == exit_code
        assert json.loads(run("forget", gid, "--reason", "compared", "--json")[1])["forgotten"]
        for arguments in (*commands, ["check", "--json"]):
            assert gid not in run(*arguments)[1], arguments
        assert run("recover")[0] == 0
        assert run("forget", gid, "--reason", "again")[0] == 5


async def test_participant_promotion_reports_the_lost_commits(server, tmp_path, database):
    clean_database(server)
    with Standby(server) as standby:
        bank = DurableBank(tmp_path, standby.url_of_either(DATABASE), database)
        async with bank.coordinator as coordinator:
            await bank.transfer()
            await coordinator.recover()
            await standby.catch_up()
            await asyncio.to_thread(standby.stop)
            lost = {await bank.transfer() for _ in range(2)}
        await asyncio.to_thread(standby.replace_origin)
        await coordinator.open(sweep=False)
        report = await coordinator.recover()
        stored = pending_promotions(await coordinator._require_engine().log.read_metadata())
        await coordinator.close()
    assert {Xid.parse(incident.gid).transaction for incident in report.incidents} == lost
    (promotion,) = stored
    assert report.promotions == stored
    assert "promoted from timeline 1 to 2" in promotion.evidence
    assert "At least 2 transactions between" in promotion.evidence
