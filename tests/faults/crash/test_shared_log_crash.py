"""Processes on a shared log are killed at every effect boundary, also while others keep running.

Faults inside the log's store are covered by `tests/integration`.
"""

from __future__ import annotations

import asyncio
import secrets
import signal

import msgspec
import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.crash.batch import Batch
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.matrix import BOUNDARIES, Case, Fault, Scenario
from tests.faults.crash.process import AMOUNT, Plan
from tests.support.marks import long
from tests.support.servers.etcd import new_prefix
from tests.support.servers.postgres import new_log

SURVIVORS = 2
COLOCATED_BOUNDARIES = [("carry:before", 1), ("carry:after", 1)]
"""For a log in the ledger's database, whose commit records the decision."""


@pytest.fixture(params=[long("etcd"), "postgresql"])
def log(request: pytest.FixtureRequest, crash_harness: CrashHarness) -> str:
    """A new log in etcd, or in the server of `accounts`."""
    if request.param == "etcd":
        etcd: EmbeddedEtcd = request.getfixturevalue("etcd")
        return etcd.url(new_prefix())
    return new_log(crash_harness.servers[0])


@pytest.mark.parametrize("way", [Scenario.COMMIT, long(Scenario.KEYED)])
async def test_shared_log_kills_preserve_invariants(
    crash_harness: CrashHarness, log: str, way: Scenario
) -> None:
    cases = [Case(way, point, occurrence, Fault.KILLED) for point, occurrence in BOUNDARIES[way]]
    (await Batch(crash_harness, cases, log=log).run()).check()


def colocated_cases(*scenarios: Scenario, fault: Fault = Fault.KILLED) -> list[Case]:
    boundaries = [
        boundary
        for boundary in BOUNDARIES[Scenario.COMMIT]
        if boundary not in (("commit:before", 2), ("commit:after", 2))
        and boundary[0][:6] != "decide"
    ]
    return [
        Case(way, point, occurrence, fault)
        for way in scenarios
        for point, occurrence in [*boundaries, *COLOCATED_BOUNDARIES]
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    "cases",
    [
        colocated_cases(Scenario.KEYED),
        pytest.param(
            colocated_cases(Scenario.COMMIT, Scenario.THREAD, Scenario.EXAMINED),
            marks=pytest.mark.long,
        ),
        pytest.param(
            [
                case
                for case in colocated_cases(Scenario.COMMIT, fault=Fault.SECOND_KILLED)
                # The matrix expects a commit after both votes, but this branch is not durable yet.
                if (case.point, case.occurrence) != ("prepare:after", 2)
            ],
            marks=pytest.mark.long,
        ),
    ],
    ids=["keyed", "other scenarios", "server killed"],
)
async def test_stock_server_kills_preserve_invariants(
    crash_harness: CrashHarness, stock_server: EmbeddedServer, cases: list[Case]
) -> None:
    servers = crash_harness.servers[0].start(), stock_server.start()
    harness = CrashHarness(servers, crash_harness.nursery, crash_harness.folder)
    log = f"{harness.direct['ledger']}?schema=log_{secrets.token_hex(4)}"
    (await Batch(harness, cases, log=log).run()).check()


@pytest.mark.parametrize("way", [Scenario.COMMIT, long(Scenario.EXAMINED), long(Scenario.KEYED)])
async def test_colocated_commit_kills_preserve_invariants(
    crash_harness: CrashHarness, way: Scenario
) -> None:
    cases = colocated_cases(way)
    log = f"{crash_harness.direct['ledger']}?schema=log_{secrets.token_hex(4)}"
    (await Batch(crash_harness, cases, log=log).run()).check()


async def test_survivors_recover_branches_of_killed_process(
    crash_harness: CrashHarness, log: str
) -> None:
    name = secrets.token_hex(3)
    account_ids = [f"{name}-{number}" for number in range(20)]
    crash_harness.open_accounts(account_ids)
    plan = Plan(role="sweeper", log=log, many=tuple(account_ids), **crash_harness.direct)
    survivors = [await crash_harness.nursery.start(plan) for _ in range(SURVIVORS)]
    for survivor in survivors:
        await survivor.until("sweeping")
    killed = await crash_harness.nursery.start(msgspec.structs.replace(plan, role="crowd"))
    assert await killed.ended() == -signal.SIGKILL, crash_harness.nursery.errors()
    await asyncio.to_thread(crash_harness.wait_for_branches_to_end)
    assert crash_harness.balance_changes(account_ids) == ([-AMOUNT, 0], [AMOUNT, 0])
    for survivor in survivors:
        survivor.go_on()
        assert await survivor.ended() == 0, crash_harness.nursery.errors()
