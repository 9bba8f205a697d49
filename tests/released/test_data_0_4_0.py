"""The present code finishes the bakery's work in the recorded log and backups of 0.4.0."""

from __future__ import annotations

import secrets

import pytest

from tests.released.scenario_0_4_0 import RECORDED, WITHOUT_BACKUP, Bakery
from tests.released.service import BACKUP_LOGS
from tests.released.versions import RELEASE_0_4_0, unpack_data
from tests.support.marks import long_except


def test_log_of_0_4_0_is_finished(tested_version, tmp_path):
    bakery = Bakery(unpack_data(tmp_path, RELEASE_0_4_0) / WITHOUT_BACKUP, **RECORDED)
    bakery.finish(tested_version(RELEASE_0_4_0))


@pytest.mark.parametrize("log", long_except(BACKUP_LOGS, "sqlite"))
def test_backup_of_0_4_0_is_restored_and_finished(log, tested_version, postgres_server, tmp_path):
    version = tested_version(RELEASE_0_4_0)
    bakery = Bakery(unpack_data(tmp_path, RELEASE_0_4_0) / log, **RECORDED)
    bakery.add_databases(postgres_server, f"t{secrets.token_hex(6)}", log)
    bakery.restore(version)
    bakery.finish(version)
