"""Every way to use a restored log without a manifest leaves an incident."""

from __future__ import annotations

import asyncio
import json
import shutil

import msgspec
import pytest

from syncpoint import Coordinator
from syncpoint._operations import cli
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.incidents import is_restore
from syncpoint.coordinator.log.kv.bootstrap import LogLabel
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.stores.operations import KVTransaction, Put
from syncpoint.coordinator.time_format import format_clock
from tests.integration.stores.logs import LOGS, new_log_url
from tests.support.marks import long_except

DAY_MS = 86_400_000


@pytest.fixture
def create_log(request, tmp_path, monkeypatch):
    """Return a function that creates a log, and names it in the default configuration."""
    monkeypatch.chdir(tmp_path)

    def create(kind):
        url = new_log_url(kind, request)
        (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{url}"\n')
        with Coordinator(url, cluster="shop").blocking:
            return url

    return create


def with_log(url, operation):
    async def run():
        log, _ = open_log(url)
        await log.open()
        try:
            return await operation(log)
        finally:
            await log.close()

    return asyncio.run(run())


def read_restore(url):
    (incident,) = with_log(url, lambda log: log.incidents())
    assert is_restore(incident) and "Decisions made between" in incident.evidence
    return incident


async def move_horizon_ahead(log, days=1):
    await log.raise_horizon(id_floor(now_ms() + days * DAY_MS))


async def label_as_from_another_server(log):
    (pair,) = await log._store.read_keys(log.layout.identity)
    label = msgspec.structs.replace(msgspec.json.decode(pair.value, type=LogLabel), cluster="1")
    await log._client.perform(KVTransaction(then=(Put(pair.key, msgspec.json.encode(label)),)))


@pytest.mark.parametrize("kind", long_except(LOGS, "sqlite", "postgresql"))
def test_declared_restore_is_reported_until_it_is_acknowledged(kind, create_log, capsys):
    url = create_log(kind)
    if kind == "sqlite":
        assert cli.main(["log", "backup", "backup.db"]) == 0
        assert cli.main(["log", "restore", "backup.db", "--force"]) == 0
    else:
        assert cli.main(["log", "restored"]) == 0
    gid = read_restore(url).gid
    assert cli.main(["recover"]) == 4
    capsys.readouterr()
    cli.main(["list", "--json"])
    assert gid in json.dumps(json.loads(capsys.readouterr().out))
    assert cli.main(["forget", gid, "--reason", "compared"]) == 0
    assert cli.main(["recover"]) == 0


@pytest.mark.parametrize("kind", long_except(["postgresql", "consul"], "postgresql"))
def test_declared_restore_is_reported_after_the_horizon_is_lowered(kind, create_log):
    url = create_log(kind)
    with_log(url, move_horizon_ahead)
    assert cli.main(["log", "restored"]) == (2 if kind == "consul" else 0)  # it has no clock
    assert cli.main(["log", "restored", "--clock-was-ahead"]) == 0
    read_restore(url)


@pytest.mark.parametrize("is_restored", [False, True])
def test_lowering_the_horizon_reports_only_a_detected_restore(create_log, is_restored):
    url = create_log("postgresql")
    with_log(url, move_horizon_ahead)
    if is_restored:
        with_log(url, label_as_from_another_server)
    assert cli.main(["log", "restored", "--clock-was-ahead"]) == 0
    assert len(with_log(url, lambda log: log.incidents())) == is_restored


def test_declaring_a_detected_restore_extends_its_incident(create_log):
    url = create_log("postgresql")
    with_log(url, label_as_from_another_server)
    detected = read_restore(url)
    for _ in range(2):
        assert cli.main(["log", "restored"]) == 0
    declared = read_restore(url)
    assert declared.gid == detected.gid and declared.noticed_ms > detected.noticed_ms
    start = detected.evidence.partition(" UTC")[0]
    assert declared.evidence.startswith(f"{start} UTC and {format_clock(declared.noticed_ms)} may")


def test_copy_of_a_restored_log_has_the_incident(create_log):
    url = create_log("postgresql")
    with_log(url, label_as_from_another_server)
    assert cli.main(["log", "copy", url, "sqlite:///moved.db"]) == 0
    read_restore("sqlite:///moved.db")


def test_older_copy_of_a_file_is_not_hidden_by_a_move_or_a_lowering(create_log, capsys):
    url = create_log("sqlite")
    path = open_log(url)[0].path
    with_log(url, move_horizon_ahead)
    shutil.copy(path, "older.db")
    with_log(url, lambda log: move_horizon_ahead(log, days=2))
    shutil.copy("older.db", path)
    assert cli.main(["log", "copy", url, "sqlite:///moved.db"]) == 2
    assert "older copy" in capsys.readouterr().err
    assert cli.main(["log", "restored", "--clock-was-ahead"]) == 0
    read_restore(url)
