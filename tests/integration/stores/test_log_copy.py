"""`syncpoint log copy` moves a log's entire contents, and retires the original."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from syncpoint import Coordinator
from syncpoint._operations import cli
from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Incident, OperatorDecision
from syncpoint.coordinator.log.journal import SagaUndecided
from syncpoint.coordinator.model import BranchOutcomeKind, Verdict
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.conformance import journal_calls, log_calls
from tests.integration.conformance.journal_suite import create_running_saga
from tests.integration.conformance.journal_suite_due import NOW, list_runnable
from tests.integration.conformance.log_suite import LogHarness
from tests.support.marks import long_except
from tests.support.servers.paxos import Servers
from tests.support.servers.paxos import new_log as new_paxos_log
from tests.support.servers.postgres import new_log

CALLS = 300


async def populate(url: str, agreement: object) -> tuple[object, list[object]]:
    """Make many random calls; return their generator and the log's contents."""
    harness = LogHarness(lambda: open_log(url)[0])
    log = await harness.open()
    generator = agreement.CallGenerator(harness, Random(7))  # type: ignore[attr-defined]
    for _ in range(CALLS):
        with suppress(ProtocolError, SagaUndecided):
            await generator.call()(log)
    await log.register("accounts", "a database", 5)
    await log.set_metadata("accounts", "its past")
    await log.report(
        Incident("a gid", "accounts", BranchOutcomeKind.HEURISTIC_ROLLBACK, "evidence", 5)
    )
    await log.record_operator_decision(OperatorDecision("a gid", Verdict.COMMIT, "seen", "ann", 6))
    contents = await read_contents(log, generator, agreement)
    await harness.close()
    return generator, contents


async def read_contents(log: object, generator: object, agreement: object) -> list[object]:
    resources, incidents, operator_decisions = await asyncio.gather(
        log.resources(),
        log.incidents(),
        log.operator_decisions(),  # type: ignore[attr-defined]
    )
    kept = (*resources, *incidents, *operator_decisions, await log.read_metadata())  # type: ignore[attr-defined]
    return [*await agreement.read_all(log, generator), *kept]  # type: ignore[attr-defined]


async def open_and_read(url: str, generator: object, agreement: object) -> list[object]:
    log, _ = open_log(url)
    await log.open()
    try:
        return await read_contents(log, generator, agreement)
    finally:
        await log.close()


@pytest.mark.long
@pytest.mark.parametrize("agreement", [log_calls, journal_calls], ids=["decisions", "journals"])
def test_log_copy_round_trip_through_postgresql_and_paxos(
    agreement: object, tmp_path: Path, postgres_server: EmbeddedServer, paxos: Servers
) -> None:
    file = f"sqlite:///{tmp_path}/log.db"
    urls = [file, new_log(postgres_server), new_paxos_log(paxos), f"{file}-new"]
    generator, before = asyncio.run(populate(file, agreement))
    for old, new in pairwise(urls):
        assert cli.main(["log", "copy", old, new]) == 0
        assert asyncio.run(open_and_read(new, generator, agreement)) == before
        with pytest.raises(ConfigurationError, match="copied to another place"):
            asyncio.run(open_and_read(old, generator, agreement))


def test_failed_log_copy_leaves_source_unchanged(
    tmp_path: Path, postgres_server: EmbeddedServer
) -> None:
    file, taken = f"sqlite:///{tmp_path}/log.db", new_log(postgres_server)
    generator, before = asyncio.run(populate(file, log_calls))
    asyncio.run(populate(taken, log_calls))
    assert cli.main(["log", "copy", file, taken]) == 2
    assert cli.main(["log", "copy", file, file]) == 2
    assert asyncio.run(open_and_read(file, generator, log_calls)) == before


async def open_and_close(url: str) -> None:
    log, _ = open_log(url)
    await log.open()
    await log.close()


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_failed_log_copy_reopens_only_a_source_that_it_has_closed(
    kind: str, tmp_path: Path, postgres_server: EmbeddedServer
) -> None:
    old = f"sqlite:///{tmp_path}/log.db" if kind == "sqlite" else new_log(postgres_server)
    taken, new = new_log(postgres_server), new_log(postgres_server)
    for url in old, taken:
        asyncio.run(open_and_close(url))
    assert cli.main(["log", "copy", old, taken]) == 2
    asyncio.run(open_and_close(old))
    assert cli.main(["log", "copy", old, new]) == 0
    assert cli.main(["log", "copy", old, new]) == 2
    with pytest.raises(ConfigurationError, match="copied to another place"):
        asyncio.run(open_and_close(old))


async def test_failed_log_copy_keeps_the_fence_of_a_later_copy(
    postgres_server: EmbeddedServer,
) -> None:
    url = new_log(postgres_server)
    await open_and_close(url)
    first, second = open_log(url)[0], open_log(url)[0]
    with pytest.raises(InterruptedError):
        async with first.export_keys(first.layout):
            async with second.export_keys(second.layout):
                pass
            raise InterruptedError
    with pytest.raises(ConfigurationError, match="copied to another place"):
        await open_and_close(url)


def is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def configure(url: str, serve: str = "") -> None:
    Path("syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{url}"\n[serve]\n{serve}\n')


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command in a directory with a log, and returns its output."""
    monkeypatch.chdir(tmp_path)
    with Coordinator("sqlite:///log.db", cluster="shop").blocking:
        configure("sqlite:///log.db")

    def run(*arguments, code=0):
        result, output = cli.main(arguments), capsys.readouterr()
        assert result == code, output
        return output

    return run


@pytest.mark.parametrize(
    "setting", long_except(["", 'folder = "state"', f'shared_secret = "{"ab12" * 16}"'], "")
)
def test_log_copy_keeps_tokens_revocations_and_audit(run, postgres_server, setting):
    file, serve = "sqlite:///log.db", f"require_cli_token = true\n{setting}"
    configure(file, serve)
    token = "--token", run("token", "create", "ann", "--role", "admin").out.strip()
    revoked = run("token", "create", "eve", "--role", "admin", *token).out.strip()
    run("token", "revoke", "eve", *token)
    urls = [file, new_log(postgres_server), f"{file}2", f"{file}3", new_log(postgres_server)]
    for number, (old, new) in enumerate(pairwise(urls)):
        if number % 2:  # the configuration may be changed before or after the copy
            configure(new, serve)
        run("log", "copy", old, new, *token)
        configure(new, serve)
        for leftover in Path().glob(f"{old.rpartition('/')[2]}*"):  # as by `rm -r log.db*`
            shutil.rmtree(leftover) if is_directory(leftover) else leftover.unlink()
        run("recover", *token)
        assert "revoked" in run("recover", "--token", revoked, code=2).err
    assert "revoke token" in [
        row["action"] for row in json.loads(run("audit", "list", "--json").out)
    ]
    run("audit", "verify")


def test_log_copy_to_another_file_system_says_where_the_tokens_stay(run, monkeypatch):
    def fail_with(number):
        def fail(*_):
            raise OSError(number, os.strerror(number))

        return fail

    token = "--token", run("token", "create", "ann", "--role", "admin").out.strip()
    copy = "log", "copy", "sqlite:///log.db", "sqlite:///new.db"
    with monkeypatch.context() as patch:  # a test cannot mount a file system
        patch.setattr(Path, "rename", fail_with(errno.EXDEV))
        with monkeypatch.context() as read_only:
            read_only.setattr(Path, "symlink_to", fail_with(errno.EROFS))
            assert "The log was not copied" in run(*copy, code=2).err
        assert f"stay in {Path('log.db.access').resolve()}" in run(*copy).err
    configure("sqlite:///new.db", "require_cli_token = true")
    run("recover", *token)


def test_failed_log_copy_leaves_the_tokens_in_place(run, postgres_server):
    token = "--token", run("token", "create", "ann", "--role", "admin").out.strip()
    configure("sqlite:///log.db", "require_cli_token = true")
    with Coordinator(occupied := new_log(postgres_server), cluster="shop").blocking:
        pass
    run("log", "copy", "sqlite:///log.db", occupied, *token, code=2)
    assert is_directory(Path("log.db.access"))
    run("log", "copy", "sqlite:///log.db", target := new_log(postgres_server), *token)
    assert is_directory(Path("syncpoint.access"))
    configure(target, "require_cli_token = true")
    run("recover", *token)


def test_log_copy_leaves_the_tokens_of_another_log_alone(run, postgres_server):
    run("token", "create", "ann", "--role", "admin")
    target = new_log(postgres_server)
    Path("syncpoint.access").mkdir()
    Path("syncpoint.access/tokens.json").write_text("[]")
    assert "`folder = " in run("log", "copy", "sqlite:///log.db", target, code=2).err
    configure(new_log(postgres_server))
    assert "tokens were not moved" in run("log", "copy", "sqlite:///log.db", target).err
    assert Path("syncpoint.access/tokens.json").read_text() == "[]"
    assert not Path("log.db.access").is_symlink()


def test_log_copy_keeps_due_times(tmp_path: Path, postgres_server: EmbeddedServer) -> None:
    async def check(url: str, *, is_new: bool = False) -> None:
        harness = LogHarness(lambda: open_log(url)[0])
        log = await harness.open()
        if is_new:
            await log.set_due_time(await create_running_saga(harness, log, "17", b"first"), 1, NOW)
            await create_running_saga(harness, log, "18")
        found = [await list_runnable(log, now_ms) for now_ms in (NOW - 1, NOW)]
        await harness.close()
        assert found == [["18"], ["18", "17"]]

    file = f"sqlite:///{tmp_path}/log.db"
    asyncio.run(check(file, is_new=True))
    for old, new in pairwise([file, new_log(postgres_server), f"{file}-new"]):
        assert cli.main(["log", "copy", old, new]) == 0
        asyncio.run(check(new))
