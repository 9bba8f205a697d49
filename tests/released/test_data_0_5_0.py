"""The present code finishes the billing work in the recorded log and backups of 0.5.0."""

from __future__ import annotations

import json
import secrets

import pytest

from syncpoint.coordinator.log.registers import open_existing_log
from tests.released.scenario_0_5_0 import RESTORED, SHORT_RETENTION, Billing
from tests.released.service import BACKUP_LOGS
from tests.released.versions import RELEASE_0_5_0, unpack_data


@pytest.fixture
def data(tmp_path):
    return unpack_data(tmp_path, RELEASE_0_5_0)


def test_restored_log_of_0_5_0_is_finished(tested_version, data):
    Billing(data / RESTORED).finish(tested_version(RELEASE_0_5_0))


async def test_restored_log_of_0_5_0_keeps_its_new_id(data):
    manifest = json.loads((data / "sqlite/backup/manifest.json").read_text())  # of the same log
    async with open_existing_log(f"sqlite:///{data / RESTORED}/log.db") as log:
        assert (await log.open()).id == manifest["log"]


@pytest.mark.long
@pytest.mark.parametrize("log", BACKUP_LOGS)
def test_backup_of_0_5_0_is_restored_and_finished(log, tested_version, postgres_server, data):
    version = tested_version(RELEASE_0_5_0)
    billing = Billing(data / log, RETENTION=SHORT_RETENTION)
    billing.add_databases(postgres_server, f"t{secrets.token_hex(6)}", log)
    billing.restore(version, "--no-comments")
    billing.finish(version)


@pytest.mark.long
def test_finish_detects_lost_retention_periods(present, data):
    billing = Billing(data / RESTORED, RETENTION=SHORT_RETENTION)
    billing.run_command(present, "log", "shorten-retention")
    with pytest.raises(AssertionError, match="AssertionError: a key was purged"):
        billing.finish(present)


@pytest.mark.long
def test_finish_detects_changed_step_key(present, data):
    (data / RESTORED / "provider.json").write_text('{"charge waiting": ["another key"]}')
    with pytest.raises(AssertionError, match="charge waiting has several keys"):
        Billing(data / RESTORED).finish(present)
