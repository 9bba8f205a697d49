"""A saga worker warns before its log fills a store that keeps everything in memory."""

from __future__ import annotations

import logging

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.log import consul, open_log, zookeeper
from syncpoint.coordinator.log.etcd import check
from syncpoint.coordinator.log.kv import tombstones
from syncpoint.saga.worker import purging
from tests.integration.conformance.journal_suite import create_finished_saga
from tests.integration.conformance.journal_suite_commits import make_tombstone
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.stores.logs import new_log_url
from tests.support.waiting import until

IDS = 5


@pytest.mark.parametrize(
    ("kind", "module", "threshold", "low_value"),
    [
        ("etcd", check, "QUOTA_WARNING_RATIO", 0),
        ("zookeeper", zookeeper, "_NODE_WARNING_THRESHOLD", IDS),
        ("consul", consul, "_ID_WARNING_THRESHOLD", IDS - 1),
    ],
    ids=["etcd", "zookeeper", "consul"],
)
async def test_worker_warns_of_low_space(
    kind, module, threshold, low_value, request, monkeypatch, caplog
):
    url = new_log_url(kind, request)
    monkeypatch.setattr(tombstones, "READ_AHEAD", 2)
    monkeypatch.setattr(purging, "PURGE_INTERVAL", 0.05)
    harness = LogHarness(lambda: open_log(url)[0])
    log = await harness.open()
    for number in range(IDS):
        await create_finished_saga(harness, log, f"{number}", number)
    assert await log.forget_sagas(IDS, ended_before_ms=IDS, keep=make_tombstone) == IDS
    assert await log.find_space_shortage() is None
    await harness.close()

    monkeypatch.setattr(module, threshold, low_value)
    coordinator = Coordinator(url, cluster="shop")
    sagas = Sagas(coordinator, service="shop")

    @sagas.saga
    async def order() -> None: ...

    def list_warnings() -> list[logging.LogRecord]:
        return [record for record in caplog.records if "running out of space" in record.message]

    async with coordinator:
        await until(list_warnings)
    (warning,) = list_warnings()
    assert warning.levelno == logging.WARNING
    assert "saga_id_retention" in warning.message
