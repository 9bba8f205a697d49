"""The content of dashboard pages, and its redaction for readers."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from syncpoint._operations.server.api.schemas import AttentionItem, AttentionList, redact
from tests.support.operations.dashboard import DashboardHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def test_timeline_over_several_days_shows_dates(tmp_path: Path) -> None:
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    transaction = dashboard.leave(dashboard.stock, ago_ms=2 * 86_400_000)
    await dashboard.look()
    page = await (await dashboard.server.browser()).get(f"/transactions/{transaction}")
    await dashboard.coordinator.close()
    started = datetime.now(UTC) - timedelta(days=2)
    assert f">{started:%Y-%m-%d}<" in page.text


def test_parked_reason_omits_exception_text_for_readers() -> None:
    evidence = "the compensation of release failed 3 times, last: OSError: canary: no room"
    item = AttentionItem(
        kind="a saga is parked",
        subject="order-1",
        where="release",
        since_ms=0,
        evidence=evidence,
        next="mend it",
        page="/sagas/order-1",
    )
    redacted = redact(AttentionList([item]))
    assert isinstance(redacted, AttentionList)
    assert redacted.needs[0].evidence == "the compensation of release failed 3 times"
