"""The manual's procedure for `pg_upgrade` causes no incident, and hides no restore."""

from __future__ import annotations

import json
from contextlib import ExitStack, closing

import pytest

from syncpoint import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, Proposal
from syncpoint.coordinator.model import ABORT
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.commands.running import run_in_thread
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.howto.runbook import Section
from tests.support.coordinator.rollbacks import decide
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import SCHEMA, new_log, query
from tests.support.servers.replicas import NO_FSYNC, BaseBackup, pg_upgrade
from tests.support.waiting import until

OLD_MAJOR = 15


class Operator:
    """Runs transfers, commands, and the steps of the manual."""

    def __init__(self, directory, capsys):
        self._config = directory / "syncpoint.toml"
        self._capsys = capsys
        self._section = Section("moving", "Upgrade PostgreSQL")
        self.serve = ""

    def deploy(self, log, accounts, ledger):
        self.log = log
        self._databases = {"accounts": accounts, "ledger": ledger}

    def create_bank(self):
        return DurableBank(self.log, **self._databases)

    async def transfer(self):
        bank = self.create_bank()
        async with bank.coordinator:
            transaction = await bank.transfer()
            await bank.coordinator.recover()
        return transaction

    async def run(self, command, code=0, *, log_only=False):
        config = f'cluster = "bank"\nlog = "{self.log}"\n'
        if not log_only:
            for name, url in self._databases.items():
                config += f'[participants.{name}]\nkind = "postgresql"\nurl = "{url}"\n'
        self._config.write_text(f"{config}[serve]\n{self.serve}")
        arguments = [*command.removeprefix("syncpoint").split(), "--config", str(self._config)]
        self._capsys.readouterr()
        result = await run_in_thread(*arguments)
        output = self._capsys.readouterr()
        assert result == code, output
        return output.out if "--json" in command else " ".join((output.out + output.err).split())

    async def drain(self, code=0):
        return await self.run(self._section.command("drain --keep-log"), code)

    async def seal(self, **options):
        command = self._section.command("drain --seal-log")
        return json.loads(await self.run(f"{command} --json", **options))["seal"]

    async def unseal(self, seal, code=0, **options):
        command = self._section.command("log restored --seal")
        return await self.run(command.replace("ID", seal), code, **options)

    async def list_incidents(self, code=0):
        report = json.loads(await self.run("recover --json", code))
        return [each["kind"] for each in report["incidents"] + report.get("promotions", [])]


@pytest.fixture
def operator(tmp_path, capsys):
    return Operator(tmp_path, capsys)


@pytest.fixture
def server(request, operator, database, second_database):
    """The log's server, of an older version in the long tests, which upgrade it."""
    major = OLD_MAJOR if request.node.get_closest_marker("long") else None
    with PrivateServer(major=major) as server:
        query(server.url(), SCHEMA)
        operator.deploy(new_log(server), database, second_database)
        yield server


@pytest.fixture
def backup(server):
    with closing(BaseBackup(server)) as backup:
        yield backup


def restore(server, backup):
    server.stop()
    backup.port = server.port
    backup.start()


async def start_timeline(server):
    """Restart the server with archive recovery, as in a point-in-time restore."""
    query(server.url(), "ALTER SYSTEM SET restore_command = 'false'")
    server.stop()
    (server._data / "recovery.signal").touch()
    server.start()
    await until(lambda: query(server.url(), "SELECT pg_is_in_recovery()") == [(False,)])


@pytest.mark.long
@pytest.mark.parametrize(
    ("holds", "option", "later_incidents"),
    [
        ("participant", "", ["promoted"]),
        ("log", "&failover=lossless", ["restored"]),
        ("both", "", ["restored", "promoted"]),
    ],
)
async def test_upgrade_causes_no_incident_but_a_later_restore_does(
    operator, server, postgres_server, database, second_database, holds, option, later_incidents
):
    has_log = holds != "participant"
    log_only = holds == "log"
    log = new_log(server if has_log else postgres_server) + option
    operator.deploy(log, database if log_only else server.url(), second_database)
    await start_timeline(server)  # pg_upgrade returns to timeline 1
    await operator.transfer()
    await operator.drain()
    seal = await operator.seal(log_only=log_only) if has_log else None
    pg_upgrade(server)
    if has_log:
        with pytest.raises(ConfigurationError, match="log restored --seal ID"):
            await operator.transfer()
        await operator.unseal(seal, log_only=log_only)
    assert await operator.list_incidents() == []
    await operator.transfer()
    assert operator.create_bank().balances() == (40, 160)
    assert await operator.list_incidents() == []

    await start_timeline(server)
    assert await operator.list_incidents(4 if has_log else 0) == later_incidents


@pytest.mark.long
async def test_upgrade_of_an_older_copy_is_reported(operator, server, backup):
    await operator.drain()
    backup.take()
    await operator.transfer()
    seal = await operator.seal()
    restore(server, backup)
    pg_upgrade(backup)
    assert "older copy" in await operator.unseal(seal, 2)
    assert await operator.list_incidents(4) == ["restored"]
    assert '"Upgrade PostgreSQL" in docs/operations/moving.md' in await operator.run("recover", 4)


@pytest.mark.long
async def test_upgrade_of_each_paxos_server_causes_no_incident(operator, database, second_database):
    with ExitStack() as stack:
        servers = [EmbeddedServer(NO_FSYNC, major=OLD_MAJOR) for _ in range(3)]
        password = servers[0].password
        for server in servers:
            server.password = password
            stack.enter_context(server)
        hosts = ",".join(server.address for server in servers)
        operator.deploy(f"paxos://postgres:{password}@{hosts}/postgres", database, second_database)
        await operator.transfer()
        await operator.drain()
        for server in servers:
            pg_upgrade(server)
            assert await operator.list_incidents() == []
        await operator.transfer()
        assert operator.create_bank().balances() == (40, 160)


async def test_seal_keeps_an_earlier_restore_reported(operator, server):
    await operator.transfer()
    await start_timeline(server)
    await operator.unseal(await open_log(operator.log)[0]._seal())
    assert await operator.list_incidents(4) == ["restored"]


async def test_drain_reports_a_restored_participant_and_does_not_seal(
    operator, server, backup, postgres_server, second_database
):
    operator.deploy(new_log(postgres_server), server.url(), second_database)
    backup.take()
    await operator.transfer()
    restore(server, backup)
    output = await operator.run("drain --seal-log --timeout 0", 3)
    assert "needs attention" in output
    assert "was not sealed" in output
    assert await operator.list_incidents(4)


async def test_seal_of_an_earlier_attempt_is_a_restore(operator, server, backup):
    abandoned = await operator.seal()
    backup.take()
    await operator.unseal(abandoned.upper())
    await operator.transfer()
    assert await operator.list_incidents() == []
    seal = await operator.seal()
    restore(server, backup)
    assert "has another seal" in await operator.unseal(seal, 2)
    assert "is sealed" in await operator.run("recover", 2)
    await operator.run("log restored")
    assert await operator.list_incidents(4) == ["restored"]


async def test_seal_used_twice_cannot_reverse_a_decision(operator, server, backup):
    seal = await operator.seal()
    backup.take()
    await operator.unseal(seal)
    lost = await operator.transfer()
    restore(server, backup)
    await operator.unseal(seal)
    async with operator.create_bank().coordinator as coordinator:
        result = await coordinator._require_engine().log.propose(Proposal(lost, ABORT))
    assert isinstance(result, BelowHorizon)


@pytest.mark.parametrize("has_id", [True, False])
async def test_sealed_log_still_checks_its_shared_tokens(
    operator, postgres_server, database, second_database, monkeypatch, has_id
):
    operator.deploy(new_log(postgres_server), database, second_database)
    await operator.drain()
    serve = f'require_cli_token = true\nshared_secret = "{"ab12" * 16}"\n'
    operator.serve = f'{serve}folder = "daemon"'
    ann = json.loads(await operator.run("token create ann --role admin --json"))["token"]
    monkeypatch.setenv("SYNCPOINT_CLI_TOKEN", ann)
    eve = json.loads(await operator.run("token create eve --role admin --json"))["token"]
    operator.serve = f'{serve}folder = "laptop"'
    await operator.run("token revoke eve")
    seal = await operator.seal()
    command = f"log restored --seal {seal}" if has_id else "log restored"

    operator.serve = f'{serve}folder = "daemon"'  # has not seen the revocation
    assert "revoked" in await operator.run(f"{command} --token {eve}", 2)
    operator.serve = f'{serve}folder = "new-pod"'
    await operator.run(command)
    assert await operator.list_incidents(0 if has_id else 4) == ([] if has_id else ["restored"])


async def test_seal_needs_the_role_that_can_remove_it(
    operator, postgres_server, database, second_database
):
    operator.deploy(new_log(postgres_server), database, second_database)
    token = json.loads(await operator.run("token create bob --role operator --json"))["token"]
    assert "needs the role admin" in await operator.run(f"drain --seal-log --token {token}", 2)
    await operator.run(f"drain --token {token}")


async def test_seal_is_refused_for_live_members_and_fences_other_writers(operator, server):
    async with operator.create_bank().coordinator:
        assert "running processes (1)" in await operator.run("drain --seal-log", 2)
    harness = LogHarness(lambda: open_log(operator.log)[0])
    log = await harness.open()
    await decide(harness, log)
    await operator.seal()
    with pytest.raises(LogUnavailable):
        await decide(harness, log)
    await harness.close()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("drain --seal-log", "only a postgresql://"),
        ("log restored --seal 1", "only a postgresql://"),
        ("log restored --seal 1 --clock-was-ahead", "give it alone"),
    ],
)
async def test_seal_options_explain_misuse(operator, command, message):
    operator.deploy("memory:", "", "")
    assert message in await operator.run(command, 2, log_only=True)
