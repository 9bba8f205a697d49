"""Operator actions on an LRA whose participant keeps failing."""

from __future__ import annotations

import pytest

from syncpoint._operations.admin.interventions import Intervention, apply_intervention
from syncpoint._operations.admin.sagas import SagaReader
from syncpoint._operations.lra import driver
from syncpoint._operations.lra.manager import parse_run_id
from tests.support.operations.lra.harness import MockParticipants, lra_coordinator
from tests.support.participants.http.services import serving
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_trust_store")


@pytest.mark.parametrize(
    ("end", "verb", "status", "calls"),
    [
        ("close", "retry", "Closed", 2),
        ("cancel", "succeed", "Cancelled", 1),
        ("cancel", "fail", "FailedToCancel", 1),
        ("close", "terminate", "FailedToClose", 1),
        (None, "terminate", "FailedToCancel", 0),
    ],
)
async def test_stuck_lra_is_ended(tmp_path, monkeypatch, end, verb, status, calls):
    monkeypatch.setattr(driver, "INITIAL_BACKOFF", 3600)
    shop = MockParticipants()
    async with serving(shop) as shop.url, lra_coordinator(tmp_path) as lras:
        shop.answers["stock complete"] = shop.answers["stock compensate"] = [(503, ""), (200, "")]
        lra = await lras.begin()
        await lras.join(lra, shop.link("stock", "complete compensate"))
        if end:
            await lras.put(f"{lra}/{end}")
        journal, run = lras.coordinator._require_engine().log, parse_run_id(lra)
        request = Intervention(verb, "ada", "ticket 7")
        preview = await apply_intervention(journal, run, request, dry_run=True)
        assert "/stock/compensate" in " ".join(preview.consequences)
        assert len(shop.calls) == bool(end)
        await apply_intervention(journal, run, request)

        async def has_ended():
            return (await journal.find_saga(run)).ended_ms is not None

        await until(has_ended)
        assert (await lras.status(lra), len(shop.calls)) == (status, calls)
        timeline = await SagaReader(journal, {}).line(await journal.find_saga(run))
    assert ("ada", "ticket 7") in [(said.by, said.reason) for said in timeline.said]
    assert (timeline.terminated, timeline.doing()) == (verb == "terminate", [])


async def test_own_journal_entry_does_not_cut_the_backoff_short(tmp_path, monkeypatch):
    """Recovery may read the entry before the driver that wrote it gets the log's response."""
    monkeypatch.setattr(driver, "INITIAL_BACKOFF", 3600)
    shop = MockParticipants()
    async with serving(shop) as shop.url, lra_coordinator(tmp_path) as lras:
        shop.answers["stock compensate"] = [(503, "")]
        lra = await lras.begin()
        await lras.join(lra, shop.link("stock", "complete compensate"))
        change, drivers = lras.keeper.actions.change, lras.keeper.drivers

        async def change_and_recover(*arguments, **options):
            state = await change(*arguments, **options)
            if drivers:
                await lras.keeper._recover_if_needed(state, ())
            return state

        monkeypatch.setattr(lras.keeper.actions, "change", change_and_recover)
        await lras.put(f"{lra}/cancel")
        (running,) = drivers.values()
        await until(lambda: running._passes_finished)
        assert (running._passes_started, len(shop.calls)) == (1, 1)


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_lra_that_ends_during_a_scan_is_counted_once(tmp_path, monkeypatch, moment):
    """A scan reads the journal before or after the last entry, and acts when the driver is gone."""
    monkeypatch.setattr(driver, "INITIAL_BACKOFF", 3600)
    shop = MockParticipants()
    async with serving(shop) as shop.url, lra_coordinator(tmp_path) as lras:
        shop.answers["stock compensate"] = [(503, "")]
        lra = await lras.begin()
        await lras.join(lra, shop.link("stock", "complete compensate"))
        await lras.put(f"{lra}/cancel")
        (running,) = lras.keeper.drivers.values()
        states = {"before": running.state}
        shop.answers["stock compensate"] = [(200, "")]
        await lras.keeper.scan()
        await until(lambda: not lras.keeper.drivers)
        states["after"] = running.state

        await lras.keeper._recover_if_needed(states[moment], ())

        assert lras.coordinator._require_engine().stats.actions["Cancelled"] == 1
