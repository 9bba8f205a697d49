"""`syncpoint backup`: its files and manifest, its refusals, and what it leaves after a failure."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from syncpoint import Coordinator
from syncpoint._operations.admin import backup
from syncpoint._operations.cli import main
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import base
from syncpoint.coordinator.log.registers import open_existing_log
from syncpoint.coordinator.snapshot import Snapshotter, _Retry
from syncpoint.coordinator.stores.postgresql.backup_sentinels import sentinel_text
from syncpoint.participants.postgres.embedded import find_binaries
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.round_trips import RoundTripCounter
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import PATIENCE, until_blocking

from .running import ENVIRONMENT

COUNT_SENTINELS = "SELECT count(*) FROM pg_largeobject_metadata"
WAITING_DUMPS = "SELECT pid FROM pg_locks WHERE NOT granted AND relation = 'item'::regclass"


@pytest.fixture(scope="module")
def server() -> Iterator[PrivateServer]:
    with PrivateServer({"archive_mode": "on", "archive_command": "true"}) as server:
        query(server.url(), "CREATE ROLE plain LOGIN PASSWORD 'plain-secret'")
        yield server


@pytest.fixture(scope="module")
def urls(server: PrivateServer) -> dict[str, str]:
    """Two participants' databases, and one for logs."""
    urls = {name: server.create_database(name) for name in ("accounts", "ledger", "logs")}
    for url in urls.values():
        query(url, "CREATE TABLE item AS SELECT 'first row' AS name")
    return urls


class Site:
    """A configuration whose services have run before, and the commands on it."""

    def __init__(self, home: Path, urls: dict[str, str], capsys: pytest.CaptureFixture[str]):
        self.config, self.target = home / "syncpoint.toml", home / "backup"
        self.log = f"sqlite:///{home / 'log.db'}"
        self.participants = {name: urls[name] for name in ("accounts", "ledger")}
        self._capsys = capsys

    def configure(self, extra: str = "") -> None:
        tables = (
            f'[participants."{name}"]\nkind = "postgresql"\nurl = "{url}"\n'
            for name, url in self.participants.items()
        )
        self.config.write_text(f'cluster = "shop"\nlog = "{self.log}"\n{"".join(tables)}{extra}')

    def start_once(self) -> None:
        async def start() -> None:
            coordinator = Coordinator.from_config(self.config)
            await coordinator.open(sweep=False)
            await coordinator.close()

        self.configure()
        asyncio.run(start())

    def register(self, name: str = "", identity: str = "") -> dict[str, str]:
        """Register a participant of another service, if one is named, and return all of them."""

        async def register() -> dict[str, str]:
            async with open_existing_log(self.log) as log:
                if name:
                    await log.register(name, identity, 0)
                return {each.name: each.identity for each in await log.resources()}

        return asyncio.run(register())

    def run(self, *arguments: object) -> tuple[int, str, str]:
        self._capsys.readouterr()
        code = main(["backup", *map(str, arguments), "--config", str(self.config)])
        return code, *self._capsys.readouterr()

    def fails(self, code: int, *arguments: object) -> str:
        """Run a command that must leave no file and no sentinel, and return its error."""
        actual, output, errors = self.run(*(arguments or ("dump", self.target)))
        assert (actual, output) == (code, ""), errors
        assert not self.target.exists()
        self.assert_no_sentinels()
        return errors.splitlines()[-1]

    def assert_no_sentinels(self) -> None:
        assert all(query(url, COUNT_SENTINELS) == [(0,)] for url in self.participants.values())


@pytest.fixture
def site(tmp_path, server, urls, capsys, monkeypatch) -> Site:
    monkeypatch.setenv("PATH", f"{find_binaries(server.major)}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(backup, "POLL_SECONDS", 0.01)
    site = Site(tmp_path, urls, capsys)
    site.start_once()
    return site


def read_dump(file: Path) -> str:
    return subprocess.check_output(["pg_restore", "--file=-", file], text=True)


def install_pg_dump(monkeypatch: pytest.MonkeyPatch, directory: Path, script: str) -> None:
    (directory / "pg_dump").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "pg_dump").chmod(0o755)
    monkeypatch.setenv("PATH", f"{directory}{os.pathsep}{os.environ['PATH']}")


def test_dump_has_sentinels_and_no_password(site, server, tmp_path, monkeypatch):
    calls, real = tmp_path / "calls", find_binaries(server.major) / "pg_dump"
    script = f'echo "$@" $(ls "{site.target}") >> "{calls}"; exec "{real}" "$@"'
    install_pg_dump(monkeypatch, tmp_path, script)
    site.register("events", "kafka:cluster")
    site.register("books", site.register()["ledger"])

    code, output, errors = site.run("dump", site.target)

    assert code == 0, errors
    manifest = backup.read_manifest(site.target)
    assert (manifest.version, manifest.kind) == (1, "dump") and manifest.id in output
    assert [(part.file, part.participants, part.holds_log) for part in manifest.parts] == [
        ("decision-log.db", (), True),
        ("accounts.dump", ("accounts",), False),
        ("ledger.dump", ("books", "ledger"), False),
    ]
    log, *databases = manifest.parts
    assert hashlib.sha256((site.target / log.file).read_bytes()).hexdigest() == log.sha256
    for part in databases:
        script = read_dump(site.target / part.file)
        assert sentinel_text(manifest.id, part.name) in script and "first row" in script
        assert f"dumping {part.name}" in errors and f"dumped {part.name}" in errors
    assert "events is not in this backup" in errors
    files = {file.name: file.stat().st_mode & 0o777 for file in site.target.iterdir()}
    assert files == dict.fromkeys(["manifest.json", *(part.file for part in manifest.parts)], 0o600)
    assert calls.read_text().count("--snapshot=") == 2 and "manifest" not in calls.read_text()
    written = (site.target / "manifest.json").read_text()
    assert server.password not in calls.read_text() + output + errors + written
    site.assert_no_sentinels()


@pytest.mark.parametrize("home", ["logs", "ledger"])
@pytest.mark.long
def test_dump_contains_postgresql_log(site, urls, home):
    site.log = f"{urls[home]}?schema=dumped"
    site.start_once()
    assert site.run("dump", site.target)[0] == 0
    manifest = backup.read_manifest(site.target)
    (part,) = (part for part in manifest.parts if part.holds_log)
    script = read_dump(site.target / part.file)
    assert "COPY dumped.log" in script and sentinel_text(manifest.id, part.name) in script
    assert ("first row" in script, len(manifest.parts)) == (
        (False, 3) if home == "logs" else (True, 2)
    )


@pytest.mark.long
def test_dump_uses_only_the_validated_attempt(site, urls, monkeypatch):
    validate, rejected = Snapshotter._validate, []

    async def reject_first(self, freeze):
        if not rejected:
            rejected.append(query(urls["ledger"], "INSERT INTO item VALUES ('between attempts')"))
            raise _Retry("the log did not stay frozen")
        await validate(self, freeze)

    monkeypatch.setattr(Snapshotter, "_validate", reject_first)
    assert site.run("dump", site.target)[0] == 0
    script, manifest = read_dump(site.target / "ledger.dump"), backup.read_manifest(site.target)
    assert "between attempts" in script and script.count("syncpoint backup ") == 1
    assert sentinel_text(manifest.id, "ledger") in script and not manifest.id.endswith("_1")


@pytest.mark.long
@pytest.mark.parametrize(("kind", "expected"), [("dump", 7), ("restore-point", 8)])
def test_backup_freezes_the_log_for_few_round_trips(site, urls, monkeypatch, kind, expected):
    """The count includes two round trips until the log is frozen, and one after its release."""
    attempt = Snapshotter._attempt
    counts = []

    async def count_attempt(self, pause):
        async def attempt_again():
            await asyncio.gather(*(each.restart() for each in pause.members[0].readers.values()))
            await attempt(self, pause)

        counts.append(await counter.count(attempt_again, expected=expected + 1) - 1)

    monkeypatch.setattr(Snapshotter, "_attempt", count_attempt)
    monkeypatch.setattr(base, "MAX_FREEZE_SECONDS", PATIENCE)
    monkeypatch.setattr("syncpoint.coordinator.snapshot.MAX_ATTEMPT_SECONDS", 10 * PATIENCE)
    with RoundTripCounter() as counter:
        site.log = f"{counter.url(urls['logs'])}?schema=counted"
        site.participants = {name: counter.url(url) for name, url in site.participants.items()}
        site.start_once()
        assert site.run(kind, site.target)[0] == 0
    assert counts == [expected], counter.describe()


def test_dump_refuses_missing_or_old_pg_dump(site, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "there is none on the PATH" in site.fails(2)
    install_pg_dump(monkeypatch, tmp_path, "echo 'pg_dump (PostgreSQL) 12.4'")
    assert "pg_dump is version 12: install" in site.fails(2)


def test_dump_refuses_unsuitable_directory(site):
    site.target.mkdir()
    (kept := site.target / "accounts.dump").write_text("an earlier backup")
    for path in (site.target, kept):
        code, _, errors = site.run("dump", path)
        assert code == 2 and f"{path} is not an empty directory" in errors
    code, _, errors = site.run("dump", site.target / "no" / "parent")
    assert code == 2 and f"there is no directory {site.target / 'no'}: create it" in errors
    assert list(site.target.iterdir()) == [kept] and kept.read_text() == "an earlier backup"


def test_dump_refuses_secret_that_needs_the_command_line(site):
    site.participants["ledger"] += "?sslpassword=key-secret"
    site.configure()
    error = site.fails(2)
    assert "has sslpassword" in error and "key-secret" not in error


def test_backup_refuses_missing_database(site, urls):
    registered = site.register()
    site.participants["ledger"] = urls["logs"]
    site.configure()
    assert f"'ledger' as {registered['ledger']}" in site.fails(2)
    del site.participants["ledger"]
    site.configure()
    assert "--retired ledger" in site.fails(2, "restore-point", site.target)
    assert site.register() == registered

    code, output, _ = site.run("restore-point", site.target, "--retired", "ledger")
    assert code == 0
    assert [part["name"] for part in json.loads(output)["parts"]] == ["decision-log", "accounts"]


def test_backup_refuses_dropped_database(site, server):
    site.participants["ledger"] = server.url("dropped")
    site.configure()
    del site.participants["ledger"]
    assert '"dropped" does not exist' in site.fails(2)


def test_backup_refuses_mysql(site, tmp_path):
    url = f"mysql://app@localhost/stock?unix_socket={tmp_path}/none"
    site.configure(f'[participants.stock]\nkind = "mysql"\nurl = "{url}"\n')
    assert "'stock' is MySQL" in site.fails(2)
    site.configure()
    site.register("parts", "mysql:1/parts")
    assert "'parts' is MySQL" in site.fails(2)


def test_backup_refuses_unsupported_or_missing_log(site, urls, server):
    assert "name a directory for its copy" in site.fails(2, "restore-point")
    for site.log, reason in [
        ("memory:", "cannot be held back"),
        (f"etcd://{server.address}/shop", "cannot be held back"),
        (f"{urls['logs']}?schema=absent", "the decision log does not exist"),
    ]:
        site.configure()
        assert reason in site.fails(2)
    assert query(urls["logs"], "SELECT to_regnamespace('absent')") == [(None,)]


@pytest.mark.long
def test_backup_names_missing_grants(site, server, urls):
    site.participants = {
        name: f"postgresql://plain:plain-secret@{server.address}/{name}"
        for name in site.participants
    }
    site.configure()
    error = site.fails(1)
    assert "permission denied" in error and "pg_read_all_data" in error

    grant = site.fails(2, "restore-point", site.target).partition("in that database, run ")[2]
    query(urls["accounts"], grant)
    assert site.run("restore-point", site.target)[0] == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.long
def test_interrupted_dump_leaves_nothing(site, urls, number):
    command = [sys.executable, "-m", "syncpoint", "backup", "dump", site.target]
    with psycopg.connect(urls["ledger"]) as blocker:
        blocker.execute("LOCK TABLE item")
        with subprocess.Popen(
            [*command, "--config", site.config],
            env=ENVIRONMENT | {"PATH": os.environ["PATH"]},
            stderr=subprocess.PIPE,
        ) as process:
            try:
                until_blocking(lambda: query(urls["ledger"], WAITING_DUMPS))
                assert not (site.target / "manifest.json").exists()
                process.send_signal(number)
                _, errors = process.communicate(timeout=PATIENCE)
            finally:
                process.kill()
        assert process.returncode == 128 + number and b"Traceback" not in errors
        until_blocking(lambda: not query(urls["ledger"], WAITING_DUMPS))
    assert not site.target.exists()
    site.assert_no_sentinels()


def test_cancelled_dump_is_not_cancelled_again_during_its_cleanup(site, monkeypatch):
    take = backup.Backup._take
    callers, cancellations = [], []

    async def record_caller(self):
        callers.append(asyncio.current_task())
        return await take(self)

    async def dump(self, database):
        if database.name == "ledger":
            callers[0].cancel()
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(100 if database.name == "ledger" else 0):  # pg_dump takes time to exit
                await asyncio.sleep(0)
            cancellations.append(asyncio.current_task().cancelling())

    monkeypatch.setattr("syncpoint.coordinator.runtime.scheduling.RECANCEL_SECONDS", PATIENCE)
    monkeypatch.setattr(backup.Backup, "_take", record_caller)
    monkeypatch.setattr(backup.Backup, "_dump", dump)
    with pytest.raises(asyncio.CancelledError):
        site.run("dump", site.target)
    assert cancellations == [1, 1]
    assert not site.target.exists()


def test_backup_deletes_sentinels_of_failed_attempt(site, monkeypatch):
    monkeypatch.setattr(backup, "_EXPORT", "SELECT 1 / 0")
    assert "division by zero" in site.fails(2)


@pytest.mark.long
def test_restore_point_waits_for_the_archive(site, server, urls, tmp_path):
    site.log = f"{urls['logs']}?schema=archived"
    site.start_once()

    def archive_with(command: str) -> None:
        query(server.url(), f"ALTER SYSTEM SET archive_command = '{command}'")
        server.stop()
        server.start()

    archive_with("")
    try:
        # timing: the archive accepts nothing, so this timeout always passes.
        error = site.fails(1, "restore-point", site.target, "--archive-timeout", "0.05")
        assert "has not archived" in error and "archive_command" in error
    finally:
        archive_with("true")

    code, output, errors = site.run("restore-point")
    assert code == 0 and errors.count("waiting for the WAL archive") == 1
    (tmp_path / "printed.json").write_text(output)
    manifest = backup.read_manifest(tmp_path / "printed.json")
    assert [part.name for part in manifest.parts] == ["accounts", "ledger", "decision-log"]
    (lsn,) = {part.lsn for part in manifest.parts}
    is_archived = f"SELECT last_archived_wal >= pg_walfile_name('{lsn}') FROM pg_stat_archiver"
    assert query(server.url(), is_archived) == [(True,)]
    assert server.password not in output
    site.assert_no_sentinels()


@pytest.mark.long
def test_restore_point_refuses_server_without_archive(site, postgres_server):
    site.participants["stock"] = new_database(postgres_server)
    site.configure()
    assert "stock archives no WAL" in site.fails(2, "restore-point", site.target)
    assert site.run("restore-point", site.target, "--archive-timeout", "0")[0] == 0


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (None, "a backup without one is incomplete"),
        ('{"version": 1, "kind": "du', "is not a manifest"),
        ('{"version": 1}', "missing required field"),
        ('{"version": 2}', "has version 2"),
    ],
)
def test_manifest_is_rejected_with_reason(tmp_path, text, reason):
    if text is not None:
        (tmp_path / "manifest.json").write_text(text)
    with pytest.raises(ConfigurationError, match=reason):
        backup.read_manifest(tmp_path)
