"""The choice of victims: properties of seeded random graphs, and special cases."""

from __future__ import annotations

import inspect
import random
import sys
from collections.abc import Callable, Collection
from types import ModuleType
from typing import Any

import pytest
from msgspec.structs import replace

from syncpoint.coordinator.engine.deadlocks import wait_graph
from syncpoint.coordinator.engine.deadlocks.wait_graph import (
    Deadlock,
    Wait,
    Waiter,
    WaitReport,
    find_deadlocks,
)

SEEDS = range(200)


def build_report(label: str, started: float, *blockers: str, **fields: Any) -> WaitReport:
    """Describe a transaction that holds locks in one session and waits in another."""
    waiter = Waiter(label, label, started, (f"{label} holds", f"{label} waits"), **fields)
    wait = Wait(f"{label} waits", tuple(f"{blocker} holds" for blocker in blockers))
    return WaitReport((waiter,), (wait,) if blockers else ())


def join(*reports: WaitReport) -> WaitReport:
    waiters = tuple(waiter for report in reports for waiter in report.waiters)
    return WaitReport(waiters, tuple(wait for report in reports for wait in report.waits))


def list_cycles(deadlocks: list[Deadlock]) -> list[list[str]]:
    return [[edge.node for edge in deadlock.edges] for deadlock in deadlocks]


def is_on_cycle(edges: dict[str, list[str]], start: str, removed: Collection[str]) -> bool:
    reached = {start}
    for _ in edges:
        reached |= {target for node in reached for target in edges[node] if target not in removed}
    return any(start in edges[node] for node in reached)


def check_properties(find: Callable[..., list[Deadlock]], seed: int) -> None:
    rng = random.Random(seed)
    nodes = [f"t{number}" for number in range(rng.randint(2, 10))]
    started = {node: float(rng.randrange(6)) for node in nodes}
    committing = {node for node in nodes if rng.random() < 0.2}
    edges = {
        node: sorted({rng.choice(nodes) for _ in range(rng.randrange(3))} - {node})
        for node in nodes
    }
    reports = [
        build_report(node, started[node], *edges[node], can_abort=node not in committing)
        for node in nodes
    ]
    cycles = list_cycles(find(join(*reports)))
    victims = {cycle[0] for cycle in cycles}

    assert len(victims) == len(cycles)
    assert not victims & committing
    for victim, *others in cycles:
        pairs = zip([victim, *others], [*others, victim], strict=True)
        assert all(target in edges[node] for node, target in pairs), "the cycle is real"
        assert not victims & set(others), "the cycle has one victim"
        assert all(started[node] <= started[victim] for node in set(others) - committing)
    for node in set(nodes) - victims - committing:
        assert not is_on_cycle(edges, node, victims), "no cycle that can be ended remains"
    for local in reports:
        rng.shuffle(remote := [report for report in reports if report is not local])
        assert list_cycles(find(local, remote)) == cycles, "every process agrees"


def test_victims_of_random_graphs() -> None:
    for seed in SEEDS:
        check_properties(find_deadlocks, seed)


@pytest.mark.parametrize(
    ("correct", "planted"),
    [
        ("can_abort, outermost.started,", "can_abort, -outermost.started,"),
        ("if can_abort and node in awaited", "if node in awaited"),
        ("return can_abort, outermost", "return True, outermost"),
        ("del kept[node]", "awaited.update(graph[node])"),
        ("if not remaining[source]:", "if remaining[source] in (0, 1):"),
        ("tuple(reversed(cycle))", "tuple(cycle)"),
    ],
)
def test_properties_find_planted_bug(correct: str, planted: str) -> None:
    source = inspect.getsource(wait_graph)
    assert source.count(correct) == 1
    module = ModuleType(wait_graph.__name__)
    exec(source.replace(correct, planted), module.__dict__)

    def check_all() -> None:
        for seed in SEEDS:
            check_properties(module.find_deadlocks, seed)

    with pytest.raises(AssertionError):
        check_all()


def count_lines(report: WaitReport) -> tuple[int, list[Deadlock]]:
    count = 0

    def trace(*_: object) -> Any:
        nonlocal count
        count += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        deadlocks = find_deadlocks(report)
    finally:
        sys.settrace(previous)
    return count, deadlocks


@pytest.mark.parametrize("behind_cycle", [False, True])
def test_queue_has_no_victim_and_costs_linear_work(behind_cycle: bool) -> None:
    work = []
    for length in (100, 400):
        queue = [build_report(f"t{n}", n % 7, f"t{n - 1}") for n in range(1, length)]
        head = [build_report("t0", 8, "x"), build_report("x", 9, "t0")] if behind_cycle else []
        lines, deadlocks = count_lines(join(*queue, *head))
        assert list_cycles(deadlocks) == [["x", "t0"]] * behind_cycle
        work.append(lines)
    assert work[1] < 5 * work[0]


def test_transaction_queued_inside_a_cycle_is_spared() -> None:
    reports = build_report("a", 1, "b"), build_report("b", 2, "a", "q"), build_report("q", 3, "a")
    assert list_cycles(find_deadlocks(join(*reports))) == [["b", "a"]]


def test_cycle_passes_through_prepared_branch_and_unclaimed_session() -> None:
    waits = Wait("a waits", ("psql",)), Wait("psql", prepared=("b",))
    report = join(replace(build_report("a", 2), waits=waits), build_report("b", 1, "a"))
    assert list_cycles(find_deadlocks(report)) == [["a", "psql", "b"]]


def test_local_reading_overrides_outdated_report() -> None:
    local = WaitReport((Waiter("a", sessions=("1",)),), (Wait("1", ("2",)),))
    outdated = WaitReport((Waiter("b", sessions=("2",)),), (Wait("2", ("1",)),))
    assert find_deadlocks(local, [outdated]) == []


def test_callee_has_the_name_and_age_of_its_caller() -> None:
    caller = WaitReport((Waiter("a", "order", 1, ("a holds",)),))
    callee = WaitReport(
        (Waiter("a", "call", 9, ("c",), is_callee=True),), (Wait("c", ("b holds",)),)
    )
    [deadlock] = find_deadlocks(callee, [caller, build_report("b", 2, "a")])
    assert [edge.waiter and edge.waiter.function for edge in deadlock.edges] == ["b", "order"]


def test_wait_for_own_prepared_branch_is_self_blocking() -> None:
    report = replace(build_report("a", 1), waits=(Wait("a waits", prepared=("a",)),))
    [deadlock] = find_deadlocks(report)
    assert deadlock.is_self_blocking


def test_wait_for_suspended_transaction_is_self_blocking() -> None:
    inner = build_report("c", 3, "a", outers=("b", "a"))
    deadlocks = find_deadlocks(
        join(build_report("a", 1), build_report("b", 2, outers=("a",)), inner)
    )
    assert list_cycles(deadlocks) == [["c", "a", "b"]]
    assert deadlocks[0].is_self_blocking


def test_outer_transaction_is_the_victim_if_its_lock_is_in_the_cycle() -> None:
    inner = build_report("inner", 3, "other", outers=("outer",))
    report = join(build_report("outer", 2), inner, build_report("other", 1, "outer"))
    assert list_cycles(find_deadlocks(report)) == [["outer", "inner", "other"]]
