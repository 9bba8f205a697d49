"""Random histories of long running actions, and planted bugs that they must detect."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from syncpoint._operations.lra import driver, journal, manager, model, rules
from syncpoint._operations.lra.rules import SUCCESS_STATUS, CallbackResult
from tests.models.simulation.lra_world import simulate
from tests.support.marks import long

SEEDS = range(100)


@pytest.fixture(autouse=True)
def _virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    def now_ms() -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    for module in (manager, journal):
        monkeypatch.setattr(module, "now_ms", now_ms)


@pytest.mark.parametrize("seeds", [SEEDS[:25], long(SEEDS)], ids=["sample", "all"])
def test_every_lra_reaches_requested_outcome_despite_crashes(seeds: range) -> None:
    wrong = {seed: problems for seed in seeds if (problems := simulate(seed))}
    assert not wrong


def _treat_any_response_as_success(way: Any, answer: Any) -> CallbackResult:
    return CallbackResult(SUCCESS_STATUS[way])


def _last_request_wins(lra: Any, way: Any, **options: Any) -> Any:
    return (
        [] if lra.outcome is way else [model.OutcomeRequested(way, options.get("settled", False))]
    )


def _skip_status_check_after_takeover(make: Callable[..., Any]) -> Callable[..., Any]:
    return lambda host, state, *, maybe_called: make(host, state, maybe_called=False)


@pytest.mark.parametrize(
    ("module", "name", "bug"),
    [
        (driver, "classify_callback", _treat_any_response_as_success),
        (manager, "LRADriver", _skip_status_check_after_takeover(driver.LRADriver)),
        (manager.LRAManager, "_recover_if_needed", lambda *anything: asyncio.sleep(0)),
        (rules, "begin_nested", lambda lra, nested: []),
    ],
)
def test_planted_bug_is_detected(
    monkeypatch: pytest.MonkeyPatch, module: Any, name: str, bug: Any
) -> None:
    monkeypatch.setattr(module, name, bug)
    assert any(simulate(seed) for seed in SEEDS)
