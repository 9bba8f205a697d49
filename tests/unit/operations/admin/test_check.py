"""Findings of `syncpoint check` that depend only on the settings."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Settings
from syncpoint._operations.admin.check import run_checks


@pytest.mark.parametrize(("saga_retention", "is_reported"), [(60, True), (600, True), (601, False)])
async def test_check_reports_saga_retention_that_a_step_can_outlive(
    saga_retention, is_reported, tmp_path
):
    settings = Settings(saga_retention=saga_retention)
    coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop", settings=settings)
    report = await run_checks(coordinator)
    fixes = [item.fix for item in report.log.findings if item.subject == "retention"]
    assert fixes == ["set saga_retention above 600 s, which is twice max_timeout"] * is_reported
