"""Random histories of long running actions, and planted bugs that they must detect."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from syncpoint.coordinator.lra import driver, journal, manager, model, rules
from syncpoint.coordinator.lra.responses import SUCCESS_STATUS, CallbackResult
from tests.support.lra_world import play

SEEDS = range(100)


@pytest.fixture(autouse=True)
def _virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    def now_ms() -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    for module in (manager, journal):
        monkeypatch.setattr(module, "now_ms", now_ms)


def test_every_action_ends_as_it_was_told_whoever_crashes() -> None:
    wrong = {seed: problems for seed in SEEDS if (problems := play(seed))}
    assert not wrong


def _no_answer_is_done(way: Any, answer: Any) -> CallbackResult:
    return CallbackResult(SUCCESS_STATUS[way])


def _the_last_order_counts(lra: Any, way: Any, **options: Any) -> Any:
    return [] if lra.way is way else [model.OutcomeRequested(way, options.get("settled", False))]


def _successors_are_sure(make: Callable[..., Any]) -> Callable[..., Any]:
    return lambda host, state, *, maybe_called: make(host, state, maybe_called=False)


@pytest.mark.parametrize(
    ("module", "name", "bug"),
    [
        (driver, "classify_callback", _no_answer_is_done),
        (manager, "LRADriver", _successors_are_sure(driver.LRADriver)),
        (manager.LRAManager, "_recover_if_needed", lambda *anything: asyncio.sleep(0)),
        (rules, "begin_nested", lambda lra, nested: []),
    ],
)
def test_a_planted_bug_is_found(
    monkeypatch: pytest.MonkeyPatch, module: Any, name: str, bug: Any
) -> None:
    monkeypatch.setattr(module, name, bug)
    assert any(play(seed) for seed in SEEDS)
