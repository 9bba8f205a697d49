"""The examples in the documentation of saga functions run and behave as described."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, StepFailed, Unknown
from syncpoint.saga.core.commands import FunctionReturned
from syncpoint.saga.definition.options import StepOptions
from syncpoint.testing import Memory
from tests.support.saga.manual_run import ManualRun, new_registry

PAGE = Path(__file__).parents[3] / "docs" / "saga-functions.md"
TEXT = PAGE.read_text("utf-8")
FIRST, DEFAULTS, UNKNOWN, BARRIER, LATER, SHOW, *OTHERS = re.findall(
    r"^```python\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL
)
[PRINTED] = re.findall(r"prints:\n\n```\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)


def run(block: str, names: dict[str, Any]) -> None:
    exec(compile(block, PAGE.name, "exec", dont_inherit=True), names)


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
    names: dict[str, Any] = {"sagas": new_registry(), "stock": Memory("stock"), "__name__": "shown"}
    assert len(OTHERS) == 4
    for block in (BARRIER, *OTHERS):
        run(block, names)
    names["sagas"].check()
    return names


def test_first_example_prints_documented_output_and_runs_once(tmp_path: Path) -> None:
    assert run_program(FIRST, tmp_path) == PRINTED
    results = [line for line in PRINTED.splitlines() if line.startswith(("paid", "saga"))]
    assert run_program(FIRST, tmp_path).splitlines() == results


def test_example_starts_saga_and_queries_it_later(tmp_path: Path) -> None:
    program = FIRST.replace("asyncio.run(main())\n", f"{LATER}\n\nasyncio.run(later())\n")
    lines = run_program(program, tmp_path).splitlines()
    assert set(lines) >= {"reserve lamp", "charge 4200", "paid 4200"}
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
        with pytest.raises(SagaCompensated) as raised:
            await trip("Ritz")
    assert isinstance(raised.value.__cause__, StepFailed)
    first, second = hotels.keys
    assert first == second and hotels.cancelled == [first]


def test_documented_option_defaults_are_correct() -> None:
    names: dict[str, Any] = {"Sagas": Sagas, "coordinator": Coordinator("memory:", cluster="page")}
    run(DEFAULTS, names)
    documented = dict(re.findall(r"^\| `(\w+)` \| ([^|]+) \| [A-Z]", TEXT, re.MULTILINE))
    plain = StepOptions()
    assert documented["attempts"] == str(plain.to_policy(compensatable=True).attempts)
    assert documented["backoff"] == str(plain.backoff)
    assert plain.timeout is plain.compensation_attempts is None
    assert set(documented) - {"name"} <= set(StepOptions.__struct_fields__)


def test_example_with_deadline(examples: dict[str, Any]) -> None:
    order = examples["Order"]("1", ["a", "b"])
    played = ManualRun(examples["sagas"], examples["quote"], order)
    assert played.asked == ["sleep(3600)", "ask_price(a)", "ask_price(b)"]
    played.result("ask_price", 3)
    assert played.result("ask_price", 4) == ["no sleep"]
    assert played.outcome == FunctionReturned(b"7")
    late = ManualRun(examples["sagas"], examples["quote"], order)
    assert late.wake(3600) == ["give up ask_price", "give up ask_price"]
    assert late.given_up("ask_price") == [f"remind({order})"]


async def test_example_with_webhook_approval() -> None:
    coordinator = Coordinator("memory:", cluster="page")
    names: dict[str, Any] = {"sagas": Sagas(coordinator), "__name__": "shown"}
    for block in (OTHERS[0], OTHERS[1], SHOW):  # the first has the imports
        run(block, names)
    async with coordinator:
        order = await names["buy_machine"].with_id("order-42").start("lathe")
        while "waits for event" not in str(page := await names["show"]("order-42")):
            await asyncio.sleep(0)
        assert (page["state"], page["note"]) == ("RUNNING", "waits for an approval")
        for _ in range(2):
            await names["webhook"]("order-42", names["Approval"]("ada"), "delivery 7")
        assert await order.result() == "approved by ada"


def test_example_with_sync_function(examples: dict[str, Any]) -> None:
    played = ManualRun(examples["sagas"], examples["quote_one"], "a")
    assert played.wake(60) == ["asking(a)"]
    played.result("asking", 5)
    assert played.outcome == FunctionReturned(b"5")


def test_example_with_versioned_function(examples: dict[str, Any]) -> None:
    order = examples["Order"]("1", ["a"])
    old, new = (ManualRun(examples["sagas"], examples["quote_with_gift"], order) for _ in range(2))
    assert old.result("ask_price", 5) == new.result("ask_price", 5) == ["version(gift, 1)"]
    old.versions(0)
    assert old.outcome == FunctionReturned(b"5")
    assert new.versions(1) == ["ask_price(gift)"]
