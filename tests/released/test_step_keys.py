"""A step has one idempotency key, whichever releases take its saga over."""

from __future__ import annotations

import json

import pytest

from tests.released.processes import Process
from tests.released.versions import run

PROGRAM = """
import asyncio, json, logging, os, sys
from contextlib import suppress
from coordinator import Coordinator, Settings
from saga import Sagas, Unknown

CHILD_PLANS = {
    "child": "undone", "grandchild": "child", "paid child": "paid", "failed grandchild": "forgiving"
}
plan, crash_in = sys.argv[1:]
settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

def report(name, key):
    if plan == "stay":
        return print(json.dumps({"result": name}), flush=True)
    print(name, key, flush=True)
    if name in (crash_in, "left"):
        os._exit(0)

class Refusals(logging.Handler):
    def emit(self, record):
        if "was recorded by" in record.getMessage():
            report("left", "yes")

logging.getLogger().addHandler(Refusals())

@sagas.step(pivot=True, errors=(KeyError,))
async def charge(plan: str) -> None:
    report("charge", sagas.idempotency_key())
    if plan == "expired card":
        raise KeyError

@sagas.step(pivot=True, transactional=True)
async def confirm(invoice: int) -> None:
    report("confirm", sagas.idempotency_key())

@sagas.step(harmless=True, transactional=True)
async def note() -> None:
    report("note", sagas.idempotency_key())

@sagas.step(harmless=True, retriable=True)
async def thank() -> None:
    report("thank", sagas.idempotency_key())

@sagas.step
async def reserve() -> None:
    report("reserve", sagas.idempotency_key())

@reserve.compensation
async def release(result: None | Unknown) -> None:
    report("release", sagas.step_key())

@sagas.saga
async def order(plan: str) -> None:
    if plan in CHILD_PLANS:
        return await order(CHILD_PLANS[plan])
    if plan == "transactional":
        return await confirm(7)
    if plan == "paid":
        await reserve()
        await charge(plan)
        return await note()
    if plan == "forgiving":
        with suppress(Exception):
            await order("undone")
        return await note()
    if plan == "declined":
        with suppress(KeyError):
            await charge("expired card")
        await thank()
    if plan == "undone":
        await reserve()
        raise ValueError
    await charge("invoice 7" if plan == "computed" else plan)
    await thank()

if plan.endswith("grandchild"):
    @order.compensation
    async def recall(result: None, plan: str) -> None: ...

async def main():
    async with coordinator:
        if plan == "idle":
            while await asyncio.to_thread(sys.stdin.readline):
                engine = coordinator.engine()
                while "sagas/" not in str((await engine.members.alive()).get(engine.member)):
                    await asyncio.sleep(0.02)
                print('{"result": 1}', flush=True)
        elif plan == "stay":
            await asyncio.to_thread(sys.stdin.read)
        else:
            await asyncio.gather(order.with_id("o1")(plan), return_exceptions=True)

asyncio.run(main())
"""

EARLIER = [pytest.param(name, marks=pytest.mark.long) for name in ("0.1.0", "0.2.0", "0.3.0")]
every_release = pytest.mark.parametrize("release", [*EARLIER, "0.4.0"], indirect=True)


@pytest.fixture
def shop(tmp_path):
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    (tmp_path / "shop.py").write_text(PROGRAM)

    def work(version, plan, crash_in=""):
        output = run(version, "shop.py", plan, crash_in, cwd=tmp_path)
        return dict(line.split() for line in output.splitlines())

    return work


def list_blockers(present, folder):
    arguments = "check", "--rollback-to", "0.4", "--json"
    output = run(present, "-m", "syncpoint", *arguments, cwd=folder, codes=(0, 3))
    return [blocker["kind"] for blocker in json.loads(output)["blockers"]]


@every_release
def test_release_repeats_pivot_with_the_saga_arguments(shop, release, present):
    assert shop(present, "same", "charge")["charge"] == shop(release, "same")["charge"]


def test_pivot_that_0_4_0_started_keeps_its_key(shop, v0_4_0, present):
    assert shop(v0_4_0, "computed", "charge")["charge"] == shop(present, "computed")["charge"]


@every_release
def test_release_continues_only_after_step_with_recorded_key(shop, release, present, tmp_path):
    first = shop(present, "computed", "charge")
    assert list_blockers(present, tmp_path) == ["step-key"]
    assert shop(release, "computed") == {"left": "yes"}
    second = shop(present, "computed", "thank")
    assert second["charge"] == first["charge"]
    assert list_blockers(present, tmp_path) == []
    assert shop(release, "computed") == {"thank": second["thank"]}


@pytest.mark.long
@pytest.mark.parametrize("plan", ["child", "grandchild"])
def test_0_4_0_does_not_compensate_under_another_key(shop, v0_4_0, present, tmp_path, plan):
    first = shop(present, plan, "release")
    assert list_blockers(present, tmp_path) == ["step-key"]
    assert shop(v0_4_0, plan) == {"left": "yes"}
    assert shop(present, plan) == {"release": first["reserve"]}


def test_default_key_is_used_while_0_4_0_works(shop, v0_4_0, present, tmp_path):
    # Without the saga function, this worker leaves the run to the next one.
    idle = PROGRAM.replace("def order(", "def other(")
    with Process(v0_4_0, "-c", idle, "idle", "", cwd=tmp_path, variables={}) as old:
        old.call("ready")
        first = shop(present, "computed", "charge")
    assert shop(v0_4_0, "computed")["charge"] == first["charge"]


def test_0_4_0_does_not_reuse_the_key_of_a_declined_pivot(shop, v0_4_0, present):
    assert shop(present, "declined", "thank")["charge"] != shop(v0_4_0, "declined")["charge"]


def test_0_4_0_repeats_transactional_pivot(shop, v0_4_0, present):
    assert shop(present, "transactional", "confirm") == shop(v0_4_0, "transactional")


@pytest.mark.long
def test_child_past_its_pivot_does_not_block_a_rollback(shop, v0_4_0, present, tmp_path):
    first = shop(present, "paid child", "note")
    blockers = list_blockers(present, tmp_path)
    assert shop(v0_4_0, "paid child") == {"note": first["note"]}
    assert blockers == []


@pytest.mark.long
def test_check_lists_child_whose_own_child_has_failed(shop, v0_4_0, present, tmp_path):
    shop(present, "failed grandchild", "note")
    assert shop(v0_4_0, "failed grandchild") == {"left": "yes"}
    assert list_blockers(present, tmp_path) == ["step-key"]


@pytest.mark.long
@pytest.mark.parametrize(("plan", "step"), [("computed", "charge"), ("child", "release")])
def test_remaining_worker_finishes_what_0_4_0_leaves(shop, v0_4_0, present, tmp_path, plan, step):
    first = shop(present, plan, step)
    with Process(v0_4_0, "shop.py", "stay", "", cwd=tmp_path, variables={}) as old:
        assert old.call("report") == "left"
        assert shop(present, plan)[step] == first[step]
    assert list_blockers(present, tmp_path) == []


@pytest.mark.long
def test_0_4_0_worker_is_noticed_under_another_program_name(shop, v0_4_0, present, tmp_path):
    named = PROGRAM.replace("Sagas(coordinator)", 'Sagas(coordinator, service="shop")')
    (tmp_path / "shop.py").write_text(named.replace("settings=", 'service="shop", settings='))
    (tmp_path / "worker.py").write_text(named.replace("settings=", 'service="jobs", settings='))
    with Process(v0_4_0, "worker.py", "idle", "", cwd=tmp_path, variables={}) as old:
        old.call("ready")
        assert "charge" in shop(present, "computed", "charge")
    assert list_blockers(present, tmp_path) == []
