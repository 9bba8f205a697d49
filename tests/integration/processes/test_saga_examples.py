"""The examples in the saga pages that need no participant run and behave as described."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Unknown
from syncpoint.saga.core.events import FunctionReturned
from syncpoint.saga.serialization.signature import get_definition
from tests.integration.howto.page import DOCS, blocks
from tests.integration.howto.saga_examples import export_new_log, read_example
from tests.support.saga.manual_run import ManualRun, new_sagas
from tests.support.waiting import until

GUIDE = (DOCS / "guides/sagas.md").read_text("utf-8")
FIRST = read_example("guides/sagas.md", "python", "def place_order")
LATER = read_example("guides/sagas.md", "python", "def start_order")
DEFAULTS = read_example("reference/sagas.md", "python", "timeout=20")
UNKNOWN = read_example("guides/sagas.md", "python", "def cancel_booking")
PARALLEL = read_example("guides/sagas.md", "python", "def quote")
EVENTS = read_example("guides/sagas.md", "python", "def webhook")
SYNC = read_example("guides/sagas.md", "python", "def count_later")
[PRINTED] = blocks(GUIDE, "")
VERSIONED = read_example("guides/saga-deploys.md", "python", "def quote_with_gift")
CONTEXT = read_example("reference/sagas.md", "python", "context_variable(")
CHILD = read_example("reference/child-sagas.md", "python", "def recall")


def run(block: str, names: dict[str, Any]) -> None:
    exec(compile(block, "example", "exec", dont_inherit=True), names)


def run_program(program: str, directory: Path) -> str:
    """Run a program in `directory` and return its output."""
    file = directory / "first_saga.py"
    file.write_text(program, "utf-8")
    done = subprocess.run(
        [sys.executable, file.name], cwd=directory, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def examples() -> dict[str, Any]:
    names: dict[str, Any] = {"sagas": new_sagas(), "asyncio": asyncio, "__name__": "shown"}
    for block in (PARALLEL, SYNC, VERSIONED):
        run(block, names)
    names["sagas"]._registry.check()
    return names


@pytest.fixture
def empty_log(postgres_server, monkeypatch: pytest.MonkeyPatch) -> None:
    export_new_log(postgres_server, monkeypatch)


@pytest.mark.usefixtures("empty_log")
def test_first_example_prints_documented_output_and_runs_once(tmp_path: Path) -> None:
    assert run_program(FIRST, tmp_path) == PRINTED
    results = [line for line in PRINTED.splitlines() if line.startswith(("paid", "saga"))]
    assert run_program(FIRST, tmp_path).splitlines() == results


@pytest.mark.usefixtures("empty_log")
def test_example_starts_saga_and_queries_it_later(tmp_path: Path) -> None:
    definitions, _, _ = FIRST.partition("if __name__")
    program = f"{definitions}{LATER}\n\nasyncio.run(start_order())\n"
    lines = run_program(program, tmp_path).splitlines()
    assert set(lines) >= {"reserve lamp", "paid 4200"}
    assert any(re.fullmatch("order-3 is (RUNNING|COMPLETED)", line) for line in lines)


class Hotels:
    """A hotel API whose booking takes effect but loses its response."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.cancelled: list[str] = []

    async def book(self, hotel: str, key: str) -> str:
        self.keys.append(key)
        raise ConnectionError(f"{hotel} hung up")

    async def cancel_by_key(self, key: str) -> None:
        self.cancelled.append(key)


async def test_example_compensates_unknown_outcome_by_key(tmp_path: Path) -> None:
    coordinator = Coordinator(f"sqlite:///{tmp_path}/syncpoint.db", cluster="page")
    sagas, hotels = Sagas(coordinator), Hotels()
    names: dict[str, Any] = {
        "sagas": sagas,
        "hotels": hotels,
        "Unknown": Unknown,
        "__name__": "shown",
    }
    run(UNKNOWN, names)

    @sagas.saga
    async def trip(hotel: str) -> None:
        await names["book"](hotel)

    async with coordinator:
        handle = await trip.start("Ritz")
        await until(lambda: len(hotels.keys) >= 2)
        await handle.cancel("the traveller gave up")
        with pytest.raises(SagaCompensated):
            await handle.result()
    [key] = set(hotels.keys)
    assert hotels.cancelled == [key]


def test_example_sets_defaults_for_steps() -> None:
    names: dict[str, Any] = {"Sagas": Sagas, "coordinator": Coordinator("memory:", cluster="page")}
    run(DEFAULTS + PARALLEL, names)
    options = get_definition(names["fetch_price"]).options
    assert (options.backoff, options.timeout) == (2, 20)


def test_example_with_deadline(examples: dict[str, Any]) -> None:
    played, late = (ManualRun(examples["sagas"], examples["quote"], ["a", "b"]) for _ in range(2))
    assert played.asked == ["sleep(3600)", "fetch_price(a)", "fetch_price(b)"]
    played.result("fetch_price", 3)
    assert played.result("fetch_price", 4) == ["no sleep"]
    assert played.outcome == FunctionReturned(b"7")
    assert late.wake(3600) == ["give up fetch_price", "give up fetch_price"]
    for _ in range(2):
        late.given_up("fetch_price")
    assert late.outcome == FunctionReturned(b"null")


async def test_example_with_webhook_approval() -> None:
    coordinator = Coordinator("memory:", cluster="page")
    names: dict[str, Any] = {"sagas": Sagas(coordinator), "__name__": "shown"}
    names["coordinator"] = coordinator
    run(EVENTS, names)
    async with coordinator, asyncio.timeout(60):
        order = await names["buy_machine"].with_id("order-42").start("lathe")
        while "waits for event" not in str(await order.doing()):
            await asyncio.sleep(0)
        assert await order.progress() == "waiting for approval"
        for _ in range(2):
            await names["webhook"]("order-42", "ada", "delivery 7")
        assert await order.result() == "approved by ada"


def test_example_with_sync_function(examples: dict[str, Any]) -> None:
    played = ManualRun(examples["sagas"], examples["count_later"], "a")
    assert played.wake(60) == ["count_stock(a)"]
    played.result("count_stock", 5)
    assert played.outcome == FunctionReturned(b"5")


def test_example_with_versioned_function(examples: dict[str, Any]) -> None:
    old, new = (ManualRun(examples["sagas"], examples["quote_with_gift"], "a") for _ in range(2))
    assert old.result("fetch_price", 5) == new.result("fetch_price", 5) == ["version(gift, 1)"]
    old.versions(0)
    assert old.outcome == FunctionReturned(b"5")
    assert new.versions(1) == ["fetch_price(gift wrap)"]


async def test_examples_pass_tenant_to_child_and_recall_its_shipment() -> None:
    coordinator = Coordinator("memory:", cluster="page")
    sagas, calls = Sagas(coordinator), []

    class Carrier:
        async def recall_if_shipped(self, order: str) -> None:
            calls.append(("recall", order, names["tenant"].get()))

    @sagas.step(pivot=True)
    async def dispatch(order: str) -> None:
        calls.append(("dispatch", order, names["tenant"].get()))

    @sagas.saga
    async def shipping(order: str) -> None:
        await dispatch(order)

    names: dict[str, Any] = {
        "sagas": sagas,
        "shipping": shipping,
        "carrier": Carrier(),
        "ContextVar": ContextVar,
        "SagaCompensated": SagaCompensated,
        "Unknown": Unknown,
        "__name__": "shown",
    }
    run(CONTEXT + CHILD, names)

    @sagas.saga(errors=(ValueError,))
    async def sell(order: str) -> None:
        await names["ship"](order)
        raise ValueError("declined")

    async with coordinator:
        names["tenant"].set("acme")
        with pytest.raises(SagaCompensated, match="declined"):
            await sell("chair")
    assert calls == [("dispatch", "chair", "acme"), ("recall", "chair", "acme")]
