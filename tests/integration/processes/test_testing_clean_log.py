"""The `clean_log` fixture in an application's own test suite."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.tools import ROOT

APPLICATION = """
import asyncio
import os

from syncpoint import Coordinator, Sagas, Unknown
from syncpoint.testing import Memory

stock = Memory("stock")
coordinator = Coordinator(os.environ["SHOP_LOG"], cluster="shop", participants=[stock])
sagas = Sagas(coordinator, service="shop")
calls: list[str] = []

@coordinator.transactional(idempotency_key=lambda key: key)
async def sell(key: str) -> None:
    await stock.put(key, 1)

@coordinator.transactional(idempotency_key=lambda key: key)
def sell_blocking(key: str) -> None:
    stock.blocking.put(key, 1)

@sagas.step(compensation_attempts=1)
async def reserve(mode: str) -> None:
    calls.append(mode)
    if mode == "running":
        await asyncio.Event().wait()

@reserve.compensation
async def release(result: Unknown | None, mode: str) -> None:
    raise LookupError("cannot release")

@sagas.step(pivot=True)
def pay(mode: str) -> None:
    if mode == "failing":
        raise ValueError("the card was declined")

@sagas.saga(errors=(LookupError,))
async def order(mode: str) -> str:
    await sagas.lock("chair")
    await reserve(mode)
    if mode == "sleeping":
        await asyncio.sleep(3600)
    if mode == "parked":
        raise LookupError("undo it")
    await pay(mode)
    return mode

@sagas.saga
def order_blocking(mode: str) -> str:
    sagas.lock("chair")
    pay(mode)
    return mode
"""


CONFTEST = """
import pytest, shop

pytest_plugins = ["syncpoint.testing.fixtures"]

@pytest.fixture
def syncpoint_app():
    return shop.coordinator
"""


SUITE = """
import asyncio, pytest, pytest_asyncio, shop
from syncpoint import AlreadyDecided, CompensationFailed

@pytest.mark.parametrize("mode", ["first", "second"])
def test_sync(mode):
    shop.sell_blocking("key")
    with pytest.raises(AlreadyDecided):
        shop.sell_blocking("key")
    assert shop.order_blocking.with_id("id")(mode) == mode

async def leave_saga(mode):
    await shop.sell("key")
    handle = await shop.order.with_id("id").start(mode)
    if mode == "parked":
        with pytest.raises(CompensationFailed):
            await handle.result()
    async with asyncio.timeout(20):
        while shop.calls != [mode]:
            await asyncio.sleep(0.001)
    shop.calls.clear()

@pytest.mark.parametrize("mode", ["sleeping", "parked", "done"])
async def test_async(mode):
    async with shop.coordinator:
        await leave_saga(mode)

@pytest.mark.parametrize("mode", ["sleeping", "done"])
async def test_left_open(mode):
    await shop.coordinator.open()
    await leave_saga(mode)

@pytest_asyncio.fixture(scope="class", loop_scope="class")
async def opened():
    async with shop.coordinator:
        yield

@pytest.mark.asyncio(loop_scope="class")
@pytest.mark.usefixtures("opened")
class TestOpenAcrossTests:
    @pytest.mark.parametrize("mode", ["running", "sleeping", "parked", "done"])
    async def test_saga(self, mode):
        await leave_saga(mode)

@pytest.mark.syncpoint(max_attempts=2)
def test_failing_pivot():
    shop.order_blocking("failing")

@pytest.mark.syncpoint(max_attempts=2)
def test_failing_pivot_with_factory(syncpoint_coordinator):
    sagas = shop.Sagas(syncpoint_coordinator())
    pay = sagas.step(pivot=True, name="charge")(shop.pay.function)

    @sagas.saga
    def order() -> None:
        pay("failing")

    order()

def test_after_failure():
    assert shop.order_blocking("done") == "done"
"""


def test_clean_log_fixture_isolates_tests(tmp_path: Path) -> None:
    for name, text in {"shop": APPLICATION, "conftest": CONFTEST, "test_shop": SUITE}.items():
        (tmp_path / f"{name}.py").write_text(text)
    options = ["-c", os.devnull, "--rootdir", ".", "--strict-markers", "-o", "asyncio_mode=auto"]
    plugins = ["-p", "no:cacheprovider", "-p", "pytest_asyncio.plugin"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *plugins, "--tb=short"],
        cwd=tmp_path,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "SHOP_LOG": "sqlite:///real.db",
        },
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert "2 failed, 12 passed" in done.stdout, done.stdout + done.stderr
    assert " error" not in done.stdout.splitlines()[-1], done.stdout
    for step in ("pay", "charge"):
        assert f"RetryLimitExceeded: step {step} failed 2 times" in done.stdout
    assert "last exception: ValueError: the card was declined" in done.stdout
