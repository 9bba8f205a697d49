"""Backups of releases restore, and so does a current one: without its comments, or by 0.9.0."""

from __future__ import annotations

import asyncio
import os
import secrets

import pytest

from syncpoint import ConfigurationError
from tests.integration.backup.deployment import check_copy, empty_deployment, fill, run_tool
from tests.released.scenario_0_4_0 import Bakery
from tests.released.service import BACKUP_LOGS
from tests.released.version_pairs import ROLLBACK, UPGRADE
from tests.released.versions import run
from tests.support.servers.postgres import query


@pytest.mark.long
@pytest.mark.parametrize("writer", ["0.9.0", "current"])
async def test_dump_is_recognized_and_restored(v0_9_0, postgres_server, tmp_path, writer):
    with (
        empty_deployment(tmp_path / "source", "colocated", postgres_server) as source,
        empty_deployment(tmp_path / "copy", "colocated", postgres_server) as copy,
    ):
        requests = await fill(source)
        options = ["--single-transaction", "--no-owner", "--no-acl"]
        if writer == "current":
            backup = (await source.back_up("dump", postgres_server)).parent
            options.append("--no-comments")
        else:
            backup = tmp_path / "backup"
            line = "-m", "syncpoint", "backup", "dump", backup, "--config", source.write_config()
            path = f"{postgres_server._bin_dir}{os.pathsep}{os.environ['PATH']}"
            await asyncio.to_thread(run, v0_9_0, *line, cwd=tmp_path, variables={"PATH": path})
        for name, url in copy.urls.items():
            run_tool(postgres_server, "pg_restore", *options, "-d", url, backup / f"{name}.dump")
        if writer == "current":
            with pytest.raises(ConfigurationError, match="is a copy from backup"):
                await fill(copy, install=False)
        await copy.run("log", "restored", "--manifest", backup)
        await check_copy(copy, requests)
        for url in copy.urls.values():
            assert query(url, "SELECT oid FROM pg_largeobject_metadata") == []


@pytest.mark.long
@pytest.mark.parametrize("log", BACKUP_LOGS)
@pytest.mark.parametrize("versions", [UPGRADE, ROLLBACK], indirect=True)
def test_backup_of_other_version_is_restored_by_its_manifest(
    versions, log, postgres_server, tmp_path
):
    writer, finisher = versions
    original, copy = Bakery(tmp_path / "original"), Bakery(tmp_path / "copy")
    for bakery in (original, copy):
        bakery.add_databases(postgres_server, f"t{secrets.token_hex(6)}", log)
    original.leave(writer)
    original.back_up(writer)
    for name in ("backup", "listings.json"):
        (original.folder / name).rename(copy.folder / name)
    copy.restore(finisher)
    copy.finish(finisher)
