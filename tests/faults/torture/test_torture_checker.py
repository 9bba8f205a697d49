"""The torture's checker accepts correct evidence and detects every planted violation."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from tests.faults.torture.checker import INVARIANTS, MAX_SCAN_GAP_SECONDS, check
from tests.faults.torture.damage import (
    DAMAGE,
    TOTAL,
    change,
    markers,
    on_mysql,
    records,
    with_consumed,
    with_cycle,
    with_final_state,
    with_outbox,
    with_read,
    with_snapshot,
    without,
)
from tests.faults.torture.evidence import load
from tests.faults.torture.history import HistoryFile, read, read_histories
from tests.faults.torture.model import Change, Ended, Fault, Invoked, OutcomeLine
from tests.faults.torture.sample_run import SampleRun, transaction


class TestChecker:
    def test_correct_evidence_passes(self) -> None:
        assert check(SampleRun().evidence()) == []

    def test_correct_mysql_evidence_passes(self) -> None:
        assert check(on_mysql(SampleRun().evidence())) == []

    def test_correct_outbox_evidence_passes(self) -> None:
        assert check(with_outbox(SampleRun().evidence())) == []

    def test_correct_consumer_evidence_passes(self) -> None:
        assert check(with_consumed(SampleRun().evidence(), 0, 2)) == []
        assert check(with_consumed(SampleRun().evidence(), 0, group_offset=2)) == []

    @pytest.mark.parametrize(("op", "last"), [("wide", -1), ("silent", 0), ("silent", None)])
    def test_complete_read_passes(self, op: str, last: int | None) -> None:
        assert check(with_read(SampleRun().evidence(), op, rows=(1, 1), last_consumed=last)) == []

    def test_refused_snapshot_passes_beside_exact_one(self) -> None:
        evidence = with_snapshot(SampleRun().evidence(), total=TOTAL)
        assert check(with_snapshot(evidence, error="LogUnavailable: the log is locked")) == []

    @pytest.mark.parametrize("name", DAMAGE)
    def test_damage_is_found(self, name: str) -> None:
        invariant, do = DAMAGE[name]
        violations = check(do(SampleRun().evidence()))
        assert invariant in {violation.name for violation in violations}, violations

    def test_each_invariant_has_damage_that_only_it_finds(self) -> None:
        alone = set()
        for _, do in DAMAGE.values():
            names = {violation.name for violation in check(do(SampleRun().evidence()))}
            if len(names) == 1:
                alone |= names
        assert alone == INVARIANTS.keys()

    def test_interrupted_operation_may_have_no_effect(self) -> None:
        evidence = markers(SampleRun().evidence(), without("silent"))
        evidence = with_final_state(evidence, sent=evidence.found.sent[:1])
        evidence = records(evidence, lambda r: iter([] if r.transaction == transaction(4) else [r]))
        assert check(evidence) == []

    def test_long_scan_gap_skips_record_check(self) -> None:
        _, do = DAMAGE["two databases without a record"]
        evidence = do(SampleRun().evidence())
        assert check(with_final_state(evidence, longest_gap=MAX_SCAN_GAP_SECONDS + 1)) == []

    @pytest.mark.parametrize(
        "last",
        [{"wants": Change("accounts", 7, 1)}, {"since": 104.0}, {"deadline": 110.0}],
        ids=["a queue", "closed just before the timeout", "no timeout"],
    )
    def test_waits_pass_unless_lasting_cycle_times_out(self, last: dict[str, object]) -> None:
        assert check(with_cycle(SampleRun().evidence(), 2, **last)) == []

    @pytest.mark.parametrize(
        ("kind", "start", "is_excused"),
        [
            ("pause server", 90.0, False),
            ("pause server", 97.5, True),
            ("pause server", 101.0, True),
            ("pause server", 103.0, False),
            ("recover beside", 101.0, False),
        ],
    )
    def test_cycle_is_excused_only_by_fault_that_hinders_detection(
        self, kind: str, start: float, is_excused: bool
    ) -> None:
        faults = (Fault(kind, "", start, start, 1.0),)
        evidence = change(with_cycle(SampleRun().evidence()), faults=faults)
        assert [item.name for item in check(evidence)] == ([] if is_excused else ["deadlock"])

    def test_cycle_is_excused_while_clients_are_stopped(self) -> None:
        assert check(with_final_state(with_cycle(SampleRun().evidence()), calm_until=101.0)) == []


class TestHistoryFile:
    """A line torn by a kill is tolerated, and any other damage is reported."""

    @pytest.fixture
    def data(self, tmp_path: Path) -> bytes:
        path = tmp_path / "client-0-0.jsonl"
        history = HistoryFile(str(path))
        for op in ("one", "two"):
            history.write(Invoked, op=op, how="", changes=(Change("ledger", 1, 2),))
            history.write(OutcomeLine, op=op, outcome="committed")
        history.write(Ended)
        (read_back,) = read_histories(tmp_path)
        assert read_back.name == "client-0-0"
        assert [type(line) for line in read_back.lines] == [
            Invoked,
            OutcomeLine,
            Invoked,
            OutcomeLine,
            Ended,
        ]
        assert read_back.damage == ()
        return path.read_bytes()

    def test_the_last_line_may_be_torn_by_a_kill(self, data: bytes) -> None:
        *_, last = data.splitlines()
        history = read("client", data[: -len(last) // 2])
        assert history.damage == ()
        assert len(history.lines) == 4

    @pytest.mark.parametrize(
        "edit",
        [
            lambda lines: [lines[0], lines[1][:20], *lines[2:]],
            lambda lines: [lines[0], *lines[2:]],
            lambda lines: lines[1:],
            lambda lines: [lines[0], lines[0], *lines[1:]],
            lambda lines: [*lines, lines[1]],
            lambda lines: [*lines[:2], b"", *lines[2:]],
        ],
        ids=["torn inside", "missing", "beheaded", "doubled", "after the end", "empty"],
    )
    def test_damage_is_reported(
        self, data: bytes, edit: Callable[[list[bytes]], list[bytes]]
    ) -> None:
        damaged = b"\n".join(edit(data.splitlines())) + b"\n"
        history = read("client", damaged)
        assert history.damage
        evidence = SampleRun().evidence()
        evidence = change(evidence, histories=(*evidence.histories, history))
        assert "history" in {violation.name for violation in check(evidence)}


def test_evidence_round_trips_through_directory(tmp_path: Path) -> None:
    evidence = SampleRun().evidence()
    for name in ("options", "exits", "found"):
        (tmp_path / f"{name}.json").write_bytes(msgspec.json.encode(getattr(evidence, name)))
    (tmp_path / "faults.jsonl").write_bytes(
        b"".join(msgspec.json.encode(fault) + b"\n" for fault in evidence.faults)
    )
    (tmp_path / "history").mkdir()
    (history,) = evidence.histories
    (tmp_path / "history" / f"{history.name}.jsonl").write_bytes(
        b"".join(msgspec.json.encode(line) + b"\n" for line in history.lines)
    )
    assert load(tmp_path) == evidence
