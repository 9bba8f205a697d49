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
from tests.crash.batch import Batch
from tests.crash.matrix import BOUNDARIES, Case, Fault, Way
from tests.crash.place import Place
from tests.crash.process import AMOUNT, Plan
from tests.crash.test_crash_many import moved
from tests.support.etcd import new_prefix
from tests.support.postgres import new_log

SURVIVORS = 2
CASES = [
    Case(way, point, occurrence, Fault.KILLED)
    for way in (Way.COMMIT, Way.KEYED)
    for point, occurrence in BOUNDARIES[way]
]


CARRIED = [("carry:before", 1), ("carry:after", 1)]
"""For a log in the ledger's database, whose commit records the decision."""


@pytest.fixture(params=["etcd", "postgresql"])
def log(request: pytest.FixtureRequest, place: Place) -> str:
    """A new log in etcd, or in the server of `accounts`."""
    if request.param == "etcd":
        etcd: EmbeddedEtcd = request.getfixturevalue("etcd")
        return etcd.url(new_prefix())
    return new_log(place.servers[0])


async def test_money_markers_and_branches_agree(place: Place, log: str) -> None:
    (await Batch(place, CASES, log=log).run()).check()


async def test_a_decision_that_a_branch_carries(place: Place) -> None:
    boundaries = [
        boundary
        for boundary in BOUNDARIES[Way.COMMIT]
        if boundary not in (("commit:before", 2), ("commit:after", 2))
        and boundary[0][:6] != "decide"
    ]
    cases = [
        Case(way, point, occurrence, Fault.KILLED)
        for way in (Way.COMMIT, Way.EXAMINED, Way.KEYED)
        for point, occurrence in [*boundaries, *CARRIED]
    ]
    log = f"{place.direct['ledger']}?schema=log_{secrets.token_hex(4)}"
    (await Batch(place, cases, log=log).run()).check()


async def test_the_living_end_what_a_killed_process_left(place: Place, log: str) -> None:
    name = secrets.token_hex(3)
    account_ids = [f"{name}-{number}" for number in range(20)]
    place.open_accounts(account_ids)
    plan = Plan(role="sweeper", log=log, many=tuple(account_ids), **place.direct)
    survivors = [await place.nursery.start(plan) for _ in range(SURVIVORS)]
    for survivor in survivors:
        await survivor.until("sweeping")
    killed = await place.nursery.start(msgspec.structs.replace(plan, role="crowd"))
    assert await killed.ended() == -signal.SIGKILL, place.nursery.errors()
    await asyncio.to_thread(place.wait_for_branches_to_end)
    assert moved(place, account_ids) == ([-AMOUNT, 0], [AMOUNT, 0])
    for survivor in survivors:
        survivor.go_on()
        assert await survivor.ended() == 0, place.nursery.errors()
