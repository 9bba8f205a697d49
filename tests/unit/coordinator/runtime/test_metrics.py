"""Prometheus metrics match the documentation and report correct values."""

from __future__ import annotations

import asyncio
import re

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from docgen.metrics import render
from syncpoint import Coordinator
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.metrics import FAMILIES, Metrics, MetricsSnapshot
from syncpoint.coordinator.model import BranchOutcomeKind
from syncpoint.testing import crash_at, unreachable
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

PAGE = render()
ROW = re.compile(r"^\| `(syncpoint_\w+)` \| (\w+) \| (.*?)\| .+ \|$", re.MULTILINE)


@pytest.fixture
def shop() -> RecordingShop:
    return RecordingShop()


def scrape(coordinator: Coordinator) -> dict[str, float]:
    """Return each sample's value by its name and labels, without the prefix."""
    registry = CollectorRegistry(auto_describe=True)
    registry.register(Metrics(coordinator))
    lines = generate_latest(registry).decode().splitlines()
    values = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name.removeprefix("syncpoint_"): float(value) for name, _, value in values}


def test_metrics_page_lists_every_metric_with_type_and_labels(shop: RecordingShop) -> None:
    page = {
        name: (kind, tuple(re.findall(r"`(\w+)`", labels)))
        for name, kind, labels in ROW.findall(PAGE)
    }
    exported = {}
    for family in FAMILIES:
        metric = family.collect(MetricsSnapshot.capture(shop.coordinator))
        suffix = "_total" if metric.type == "counter" else ""
        exported[metric.name + suffix] = metric.type, family.labels
    assert page == exported


async def test_transaction_metrics(shop: RecordingShop) -> None:
    before = scrape(shop.coordinator)
    assert before['transactions_total{outcome="committed"}'] == 0 and "members" not in before
    async with shop.coordinator:
        await shop.sell()
        await shop.coordinator.recover()
        samples = scrape(shop.coordinator)
        from_a_thread = await asyncio.to_thread(scrape, shop.coordinator)
    assert from_a_thread.keys() == samples.keys()
    assert samples['transactions_total{outcome="committed"}'] == 1
    assert samples['phase_seconds_count{phase="committing"}'] == 1
    assert samples['phase_seconds_bucket{le="+Inf",phase="committing"}'] == 1
    assert samples['log_seconds_count{work="decide"}'] == 1
    assert samples['participant_up{participant="stock"}'] == 1
    assert (samples["in_flight"], samples["members"], samples["gate_inside"]) == (0, 1, 0)


async def test_in_doubt_metrics_per_participant(shop: RecordingShop) -> None:
    await shop.coordinator.open(sweep=False)
    async with crash_at(shop.coordinator, "decide:after"):
        await shop.sell()
    await shop.coordinator.open(sweep=False)
    with unreachable(shop.ledger):
        await shop.coordinator.recover()
        await (
            shop.coordinator.recover()
        )  # the second sweep sees the completion record of the other branch
        await asyncio.sleep(0.01)
        samples = scrape(shop.coordinator)
    assert samples['participant_up{participant="ledger"}'] == 0
    assert samples['in_doubt{participant="ledger"}'] == 1
    assert samples['in_doubt_oldest_seconds{participant="ledger"}'] >= 0.01
    assert samples['in_doubt{participant="stock"}'] == 0
    assert samples['in_doubt_oldest_seconds{participant="stock"}'] == 0
    await shop.coordinator.recover()
    samples = scrape(shop.coordinator)
    assert samples['in_doubt{participant="ledger"}'] == 0
    assert samples['recovered_total{outcome="committed"}'] == 1
    await shop.coordinator.close()


async def test_needs_person_metric_counts_incidents(shop: RecordingShop) -> None:
    async with shop.coordinator:
        log = shop.coordinator._require_engine().log
        await log.report(Incident("a", "stock", None, "old", 1))
        await log.report(Incident("b", "stock", BranchOutcomeKind.HEURISTIC_COMMIT, "by hand", 2))
        await log.report(Incident("c", "stock", None, "old", 3))
        await shop.coordinator.recover()
        samples = scrape(shop.coordinator)
    assert samples['needs_person{participant="stock",why="quarantined"}'] == 2
    assert samples['needs_person{participant="stock",why="heuristic commit"}'] == 1
