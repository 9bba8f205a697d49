"""The soak's layout `kafka` passes, and fails without each of several repairs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.torture.soak.kafka import guides
from tests.faults.torture.soak.kafka.run import soak_kafka
from tests.faults.torture.soak.kafka.scenarios import DIRECT_SCENARIOS, SCENARIOS
from tests.faults.torture.soak.options import Options
from tests.support.servers.kafka_versions import LATEST

pytestmark = pytest.mark.timeout(1200)

SHORT_PASS = ("kill-billing-database", "kill-shop")
LEAKING_MIDDLEWARE = """
import asyncio

leaked = []

def leak(app):
    async def handle(scope, receive, send):
        if scope["type"] == "lifespan" and engine.driver == "psycopg":
            leaked.append(await engine.connect())
            await leaked[0].exec_driver_sql("SELECT 1")
            leaked.extend(asyncio.create_task(asyncio.Event().wait()) for _ in range(100))
        await app(scope, receive, send)
    return handle

app.add_middleware(leak)
"""


def test_services_import_every_name_that_the_guides_use(tmp_path: Path) -> None:
    guides.write_services(tmp_path)
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--select=F821", "."]
    checked = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.long
async def test_short_pass_finds_no_violation(tmp_path: Path) -> None:
    options = Options(seed=1, scenarios=SHORT_PASS)
    assert await soak_kafka(options, tmp_path, print) == [], f"the evidence is in {tmp_path}"


@pytest.mark.long
@pytest.mark.parametrize("version", [LATEST, "3.9"])
async def test_full_pass_finds_no_violation(version: str, tmp_path: Path) -> None:
    options = Options(seed=1, scenarios=tuple(SCENARIOS), kafka=version)
    assert await soak_kafka(options, tmp_path, print) == [], f"the evidence is in {tmp_path}"


@pytest.mark.long
@pytest.mark.parametrize(
    ("planted", "check"),
    [
        ("order", "order"),
        ("plain-order", "order"),
        ("savepoint", "once"),
        ("header-bytes", "bytes"),
    ],
)
async def test_removed_repair_is_detected(planted: str, check: str, tmp_path: Path) -> None:
    options = Options(seed=1, scenarios=tuple(SCENARIOS), planted=planted)
    violations = await soak_kafka(options, tmp_path, print)
    print(*violations, sep="\n")
    # The copy differs only if a row's last record is affected.
    assert {violation.name for violation in violations} - {"copy"} == {check}


@pytest.mark.long
@pytest.mark.parametrize(
    ("planted", "scenario", "violation"),
    [
        ("slot-order", "backlog-billing", "backlog: other work waited"),
        ("rebalance", "hung-handler", "progress: timed out waiting for the copy in the process"),
        ("log-scan", "dump", "scan: billing"),
        ("no-follow", "switch-billing-database", "died with 1"),
    ],
)
async def test_scenario_detects_removed_repair(
    planted: str, scenario: str, violation: str, tmp_path: Path
) -> None:
    options = Options(seed=1, scenarios=(scenario,), planted=planted)
    found = "\n".join(map(str, await soak_kafka(options, tmp_path, print)))
    print(found)
    assert violation in found


@pytest.mark.long
async def test_pass_with_direct_rounds_finds_no_violation(tmp_path: Path) -> None:
    scenarios = ("kill-broker", *(name for name in DIRECT_SCENARIOS if name not in SCENARIOS))
    options = Options(seed=1, scenarios=scenarios, direct=True)
    assert await soak_kafka(options, tmp_path, print) == [], f"the evidence is in {tmp_path}"


@pytest.mark.long
async def test_planted_bug_of_direct_rounds_is_detected(tmp_path: Path) -> None:
    options = Options(seed=1, scenarios=("kill-in-round",), direct=True, planted="assume-aborted")
    assert "once" in {violation.name for violation in await soak_kafka(options, tmp_path, print)}


@pytest.mark.long
async def test_planted_leaks_are_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_services = guides.write_services

    def write_leaking_services(directory: Path) -> None:
        write_services(directory)
        with (directory / "shop.py").open("a") as shop:
            shop.write(LEAKING_MIDDLEWARE)

    monkeypatch.setattr(guides, "write_services", write_leaking_services)
    options = Options(seed=1, scenarios=("restart-billing-database",))
    found = "\n".join(map(str, await soak_kafka(options, tmp_path, print)))
    assert "leak: shop: open transactions" in found
    assert "leak: shop-0-0: connections of the engine" in found
    assert "ceiling: shop-0-0: tasks" in found
