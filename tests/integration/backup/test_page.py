"""The commands of the backup page, run in a shell by roles that are not superusers."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.integration.backup.deployment import (
    ARCHIVING,
    Deployment,
    Requests,
    Service,
    check_copy,
    read_transfers,
    recover_to,
)
from tests.integration.howto.page import DOCS, blocks
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import query
from tests.support.servers.replicas import BaseBackup

PAGE = (DOCS / "operations" / "backup-and-restore.md").read_text("utf-8")
DATABASES = ("accounts", "ledger")


def commands(heading: str) -> list[str]:
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return blocks(section, "sh")


class Site:
    """A server that takes the place of the page's host names, and a shell for its commands."""

    def __init__(self, server: EmbeddedServer, directory: Path) -> None:
        self.server = server
        self.directory = directory

    def provision(self) -> None:
        """Create the roles. As on a managed server, every database gets a superuser's extension."""
        for role in ("app", "staging", "backup", "admin CREATEDB IN ROLE app, staging"):
            query(self.server.url(), f"CREATE ROLE {role} LOGIN PASSWORD '{self.server.password}'")
        query(self.server.url("template1"), "CREATE EXTENSION pg_stat_statements")

    def deployment(self, role: str = "app", prefix: str = "") -> Deployment:
        urls = {
            name: self.server.url(prefix + name).replace("//postgres:", f"//{role}:")
            for name in DATABASES
        }
        return Deployment(self.directory, "colocated", urls)

    async def run(self, script: str) -> str:
        script = re.sub(r"@[\w-]+/", f"@{self.server.address}/", script)
        script = script.replace("/backups/", f"{self.directory}/")
        (config,) = blocks(PAGE, "toml")
        (self.directory / "syncpoint.toml").write_text(config)
        paths = Path(sys.executable).parent, find_binaries(self.server.major), os.environ["PATH"]
        variables = {f"{name.upper()}_URL": url for name, url in self.deployment().urls.items()}
        variables["PATH"] = os.pathsep.join(map(str, paths))
        variables["PGPASSWORD"] = self.server.password
        finished = await asyncio.to_thread(
            subprocess.run,
            ["bash", "-ec", script],
            cwd=self.directory,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        output = " ".join((finished.stdout + finished.stderr).split())
        assert finished.returncode == 0, output
        return output


@pytest.fixture
async def production(tmp_path):
    """A stopped shop with one transfer and one order."""
    with PrivateServer(ARCHIVING) as server:
        site = Site(server, tmp_path)
        site.provision()
        for name in DATABASES:
            query(server.url(), f"CREATE DATABASE {name} OWNER app")
        service = Service(site.deployment())
        async with service.coordinator:
            await service.install()
            await service.transfer(0)
            await service.place_order(0)
        yield site


async def test_page_backs_up_clones_and_restores(production, tmp_path):
    (backup,) = commands("Taking a backup")
    (clone,) = commands("Cloning production")
    (restore,) = commands("Restoring a backup")
    with EmbeddedServer() as server:
        target = Site(server, tmp_path)
        target.provision()
        service = Service(production.deployment())
        async with service.coordinator:
            await production.run(backup)
            await service.transfer(1)
            await target.run(clone)
            staging = target.deployment("staging", "staging_")
            assert read_transfers(staging.urls["ledger"]) == [0]
            await check_copy(staging, Requests([0, 2], [0]))
        await check_copy(production.deployment(), Requests([0, 1], [0]))
        assert "Warning" not in await target.run(restore)
        assert read_transfers(target.deployment().urls["ledger"]) == [0]
        await check_copy(target.deployment(), Requests([0, 1], [0]))


@pytest.mark.long
async def test_restore_and_check_warn_of_server_that_cannot_prepare(production, tmp_path):
    await production.run(*commands("Taking a backup"))
    with EmbeddedServer(max_prepared_transactions=0) as server:
        target = Site(server, tmp_path)
        target.provision()
        output = await target.run(*commands("Restoring a backup"))
    restored, checked = output.split("Start the services.")
    for text in (restored, checked):
        assert re.findall(r"Warning: (\w+) cannot prepare", text) == ["ledger"]


@pytest.mark.long
async def test_page_grants_are_sufficient_and_necessary(production):
    (backup,) = commands("Taking a backup")
    backup = backup.replace("//app@", "//backup@")
    (grants,) = blocks(PAGE, "sql")
    admin_url = production.server.url("accounts")
    query(admin_url, grants)
    for grant in grants.splitlines():
        query(admin_url, grant.replace("GRANT", "REVOKE").replace(" TO ", " FROM "))
        with pytest.raises(AssertionError, match="permission denied"):
            await production.run(backup)
        query(admin_url, grant)
    query(admin_url, "ALTER TABLE account ENABLE ROW LEVEL SECURITY")
    with pytest.raises(AssertionError, match="row-level security"):
        await production.run(backup)
    query(admin_url, "ALTER ROLE backup BYPASSRLS")
    ((oid,),) = query(admin_url, "SELECT lo_create(0)")
    with pytest.raises(AssertionError, match="permission denied for large object"):
        await production.run(backup)
    query(admin_url, f"GRANT SELECT ON LARGE OBJECT {oid} TO backup")
    await production.run(backup)


@pytest.mark.long
async def test_page_restores_to_a_restore_point(production, tmp_path):
    backup, restore = commands("Restore points")
    grant = "GRANT EXECUTE ON FUNCTION pg_create_restore_point, pg_switch_wal TO app"
    query(production.server.url("accounts"), grant)
    with closing(BaseBackup(production.server)) as server:
        await asyncio.to_thread(server.take)
        await production.run(backup)
        manifest = json.loads((tmp_path / "tuesday" / "manifest.json").read_text())
        await recover_to(server, manifest["id"])
        target = Site(server, tmp_path)
        await target.run(restore)
        assert read_transfers(target.deployment().urls["ledger"]) == [0]
        await check_copy(target.deployment(), Requests([0, 1], [0]))
