"""`syncpoint sagas`: inspection and interventions on a real log."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from syncpoint._operations.cli import main
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.sanitize import escape_text
from syncpoint.saga.core.model import (
    AttemptFailed,
    CancelRequested,
    CompensationCause,
    CompensationEnded,
    CompensationSkipped,
    CompensationStarted,
    DeclaredError,
    EventAwaited,
    OperationKind,
    ProgressReported,
    SagaCompensating,
    SagaFinished,
    SagaIdle,
    SagaParked,
    SagaResumed,
    SagaState,
    StepEnded,
    StepFailure,
    StepId,
)
from syncpoint.saga.core.protocol import DEADLINE
from syncpoint.saga.journal import codec
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec
from tests.support.coordinator.demo_databases import create_log
from tests.support.saga.journals import JournalFile, returned, started

RESERVE, CHARGE = StepId("reserve:1:0"), StepId("charge:1:0")


@pytest.fixture
def journals(tmp_path: Path) -> JournalFile:
    return JournalFile(tmp_path)


class SagasCommand:
    """Runs `syncpoint sagas` and captures its output."""

    def __init__(self, journals: JournalFile, capsys: pytest.CaptureFixture[str]) -> None:
        self._journals = journals
        self._capsys = capsys
        self.output = self.errors = ""

    def __call__(self, *arguments: str) -> int:
        code = main(["sagas", *arguments, "--config", str(self._journals.config)])
        self.output, self.errors = self._capsys.readouterr()
        return code

    def json(self, *arguments: str) -> Any:
        assert self(*arguments, "--json") == 0
        assert self.errors == "" and self.output.count("\n") == 1
        return json.loads(self.output)


@pytest.fixture
def sagas(journals: JournalFile, capsys: pytest.CaptureFixture[str]) -> SagasCommand:
    return SagasCommand(journals, capsys)


def ended(step: StepId = RESERVE) -> StepEnded:
    return StepEnded(step, returned(), now_ms())


def failed(step: StepId, operation: OperationKind = OperationKind.STEP) -> AttemptFailed:
    return AttemptFailed(step, operation, StepFailure("OSError", "no answer"))


def test_empty_list_and_unknown_saga(sagas: SagasCommand, journals: JournalFile) -> None:
    create_log(journals.config)
    assert sagas("list") == 0
    assert sagas.output.startswith("There is no saga to show")
    assert sagas.json("list") == {"sagas": []}
    assert sagas("show", "order-42") == 5
    assert "no saga order-42" in sagas.errors and sagas.output == ""
    for command in (("show", "order-42"), ("cancel", "order-42", "--reason", "ticket 17")):
        assert sagas(*command, "--json") == 5
        output = json.loads(sagas.output)
        assert (output["saga"], output["exit_code"]) == (
            "order-42",
            5,
        ) and "never started" in output["why"]


def test_list_shows_running_saga(sagas: SagasCommand, journals: JournalFile) -> None:
    run = journals.write("order-42", started("reserve"), failed(RESERVE), failed(RESERVE))
    (view,) = sagas.json("list")["sagas"]
    assert (view["saga"], view["run"], view["function"]) == ("order-42", run, "place_order")
    assert (view["state"], view["owner_alive"]) == ("RUNNING", False)
    assert view["doing"] == ["reserve, failed 2 times"]
    assert sagas("list") == 0
    for cell in ("order-42", "place_order", "RUNNING", "owner dead", "reserve, failed 2 times"):
        assert cell in sagas.output


def test_saga_id_control_characters_are_escaped(sagas: SagasCommand, journals: JournalFile) -> None:
    odd = "a\n[red]:bug:\x1b[2K\u202eb\u2028it's"
    failure = StepFailure("OSError", "no\n answer\x9b1A")
    journals.write(
        odd,
        started("reserve"),
        AttemptFailed(RESERVE, OperationKind.STEP, failure),
        SagaParked("\x07"),
    )
    escaped = r"a\n[red]:bug:\x1b[2K\u202eb\u2028it's"
    assert sagas.json("list")["sagas"][0]["saga"] == odd
    assert sagas("list") == 0 and escaped in sagas.output
    assert escape_text(sagas.output.replace("\n", "")) == sagas.output.replace("\n", "")
    assert sagas("show", odd) == 0
    assert f" {escaped}\n" in sagas.output and r"OSError: no answer\u009b1A" in sagas.output
    (line, *_) = [item for item in sagas.output.splitlines() if "sagas resume" in item]
    typed = line.partition("syncpoint sagas ")[2].replace("TEXT", "x")
    command = ["bash", "-c", f"printf '%s|' {typed}"]
    assert subprocess.run(command, capture_output=True, check=True).stdout.decode() == (
        f"resume|{odd}|--reason|x|--config|{journals.config}|"
    )
    assert sagas("show", odd + "0") == 5 and rf"no saga {escaped}0: " in sagas.errors
    assert sagas.errors.count("\n") == 1
    assert sagas("show", "a\udcff") == 2 and r"a\udcff is not UTF-8" in sagas.errors


def test_list_reads_only_displayed_journals(
    sagas: SagasCommand, journals: JournalFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint._operations.cli.saga_output.MAX_ROWS", 2)
    monkeypatch.setattr("syncpoint.saga.journal.listing.MAX_CONCURRENT_READS", 2)
    read, entries = [], SQLiteLog.entries

    async def counted(self: SQLiteLog, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        read.append(run)
        return await entries(self, run, first, limit)

    monkeypatch.setattr(SQLiteLog, "entries", counted)
    for number in range(9):
        journals.write(f"order-{number}", started("reserve"))
    assert sagas("list") == 0
    assert "order-1 " in sagas.output and "order-2 " not in sagas.output
    assert "... and younger ones; --json shows them all" in sagas.output
    assert len(set(read)) == 4
    assert len(sagas.json("list")["sagas"]) == 9


def test_list_filters_by_state(sagas: SagasCommand, journals: JournalFile) -> None:
    journals.write("one", started("reserve"))
    journals.write("two", started("reserve"), ended(), SagaFinished(SagaState.COMPLETED, b'"r-1"'))
    journals.write("three", started("reserve"), SagaParked("the saga function has changed"))

    def ids(*arguments: str) -> list[str]:
        return [item["saga"] for item in sagas.json("list", *arguments)["sagas"]]

    assert ids() == ["one", "three"]
    assert ids("--all") == ["one", "two", "three"]
    assert ids("--state", "completed") == ["two"]
    assert sagas("list", "--state", "COMPLETED") == 0, "as it is shown"
    assert "owner" not in sagas.output.replace("state, owner", "")
    compensating = (
        SagaCompensating(CompensationCause("E", "e")),
        CompensationStarted(RESERVE, b'"r-1"'),
    )
    journals.write(
        "four", (started("reserve"), ended()), compensating, SagaParked("it failed", RESERVE)
    )
    journals.write("five", started("reserve"), SagaFinished(SagaState.FAILED_TO_COMPENSATE))
    assert ids("--state", "parked") == ["three", "four"]
    assert ids("--state", "failed-to-compensate") == ["four", "five"]
    assert sagas("list", "--state", "sleeping") == 2
    assert "failed-to-compensate, parked" in sagas.errors


def test_send_and_display_of_events(sagas: SagasCommand, journals: JournalFile) -> None:
    until = 1_900_000_000_000
    waits = (EventAwaited(StepId("event:approved:0"), "approved"), SagaIdle(("approved",), until))
    journals.write(
        "order-42", (started("reserve"), ended()), (ProgressReported(b'"packed"'), *waits)
    )
    journals.write("order-43", SagaIdle((), until))
    first, second = sagas.json("list")["sagas"]
    assert first["doing"] == ["waits for event approved until 2030-03-17 17:46:40 UTC"]
    assert (first["awaits"], first["until_ms"]) == (["approved"], until)
    assert first["progress"] == "packed"
    assert second["doing"] == ["sleeps until 2030-03-17 17:46:40 UTC"]
    assert sagas("list") == 0 and "packed" in sagas.output

    assert sagas("send", "order-42", "approved", "{'by': 'ada'}") == 2
    assert "looks like JSON but is invalid" in sagas.errors and "with single quotes" in sagas.errors
    for value in ('{"by": "ada"}', ' {"by":"ada"} '):
        assert sagas("send", "order-42", "approved", value, "--key", "7") == 0
    assert "has already received this event approved" in sagas.output
    assert sagas("send", "order-42", "approved", "no", "--key", "7") == 4
    assert "a different value" in sagas.errors
    assert sagas("send", "order-42", "remark", "come early") == 0
    assert sagas("send", "order-44", "approved") == 5
    assert sagas("show", "order-42") == 0
    for part in ("now           waits for event approved until 2030", "progress      packed"):
        assert part in sagas.output
    assert '{"by": "ada"}, by' in sagas.output and "not yet received" in sagas.output
    events = sagas.json("show", "order-42")["events"]
    assert [item["value"] for item in events] == [{"by": "ada"}, "come early"]
    journals.write(
        "order-45", started("reserve"), ended(), SagaFinished(SagaState.COMPLETED, b"null")
    )
    assert sagas("send", "order-45", "approved") == 4
    assert "order-45 has ended, COMPLETED: it no longer accepts events" in sagas.errors


def test_show_reports_deadline_after_pivot(sagas: SagasCommand, journals: JournalFile) -> None:
    late = CancelRequested(DEADLINE, "it took longer than 60 s")
    journals.write("order-42", started("charge", pivot=True), ended(CHARGE), late)
    assert sagas("show", "order-42") == 0
    assert "timed out     cancel, by deadline" in sagas.output
    assert "it took longer than 60 s" in sagas.output


def test_show_prints_timeline(sagas: SagasCommand, journals: JournalFile) -> None:
    declared = DeclaredErrorCodec([KeyError], "charge()").encode(KeyError("no funds"))
    journals.write(
        "order-42",
        started("reserve"),
        failed(RESERVE),
        (ended(), started("charge", harmless=True)),
        StepEnded(CHARGE, DeclaredError(declared), now_ms()),
        (
            SagaCompensating(CompensationCause("KeyError", "'no funds'")),
            CompensationStarted(RESERVE, b'"r-1"'),
        ),
        failed(RESERVE, OperationKind.COMPENSATION),
        (CompensationEnded(RESERVE), SagaFinished(SagaState.COMPENSATED)),
    )
    assert sagas("show", "order-42") == 0
    output = " ".join(sagas.output.split())
    for part in (
        "state COMPENSATED after",
        "undo reason KeyError: 'no funds'",
        'reserve(order="42") succeeded in',
        "attempt 1 failed at",
        'returned "r-1"',
        "compensation compensated in",
        'charge(order="42") refused in',
        "KeyError: no funds",
    ):
        assert part in output
    details = sagas.json("show", "order-42")
    assert details["state"] == "COMPENSATED"
    reserve, charge = details["steps"]
    assert (reserve["arguments"], reserve["result"]) == ({"order": "42"}, "r-1")
    assert reserve["failures"][0]["error"] == "OSError: no answer"
    assert reserve["compensation"]["state"] == "compensated"
    assert (charge["state"], charge["error"]) == ("refused", "KeyError: no funds")
    assert details["commands"] == []


def test_compensating_step_is_not_shown_as_running(
    sagas: SagasCommand, journals: JournalFile
) -> None:
    compensating = (
        SagaCompensating(CompensationCause("E", "e")),
        CompensationStarted(RESERVE, None),
    )
    journals.write("order-42", started("reserve"), compensating)
    (view,) = sagas.json("list")["sagas"]
    assert view["doing"] == ["undo reserve"]
    (step,) = sagas.json("show", "order-42")["steps"]
    assert (step["state"], step["compensation"]["state"]) == ("given up", "running")


def test_cancel_records_request(sagas: SagasCommand, journals: JournalFile) -> None:
    journals.write("order-42", started("reserve"))
    assert sagas("cancel", "order-42", "--reason", "the customer\ncalled") == 0
    assert sagas.output == "Saga order-42 has been asked to cancel.\n"
    event = journals.events("order-42")[-1]
    assert isinstance(event, CancelRequested)
    assert event.reason == "the customer called" and "@" in event.by
    assert sagas("show", "order-42") == 0
    assert f"cancel, by {event.by} at" in sagas.output


@pytest.mark.parametrize(
    ("events", "verb", "code", "why"),
    [
        ([started("pay", pivot=True)], "cancel", 4, "has started its pivot, pay"),
        (
            [started("pay", pivot=True), SagaParked("a bug")],
            "compensate",
            4,
            "has started its pivot",
        ),
        ([SagaFinished(SagaState.COMPLETED, b"1")], "cancel", 4, "has ended: COMPLETED"),
        ([SagaFinished(SagaState.COMPENSATED)], "cancel", 0, "has ended: COMPENSATED"),
        ([SagaCompensating(CompensationCause("E", "e"))], "cancel", 0, "is already compensating"),
        ([SagaParked("it has changed")], "cancel", 4, "is parked (it has changed)"),
        ([started("reserve")], "compensate", 4, "is not parked: use `cancel` instead"),
        ([started("reserve")], "resume", 0, "is not parked: there is nothing"),
    ],
)
def test_inapplicable_intervention_is_explained(
    sagas: SagasCommand, journals: JournalFile, events: list[Any], verb: str, code: int, why: str
) -> None:
    journals.write("order-42", *events)
    before = journals.events("order-42")
    assert sagas(verb, "order-42", "--reason", "because") == code
    assert why in sagas.output + sagas.errors
    assert journals.events("order-42") == before


def test_terminated_saga_is_reported_as_terminated(sagas, journals):
    journals.write("order-42", started("reserve"))
    assert sagas("terminate", "order-42", "--reason", "because") == 0
    for verb, *step in (["cancel"], ["compensate"], ["resume"], ["skip", "reserve"], ["retry"]):
        assert sagas(verb, "order-42", *step, "--reason", "because") == 0
        assert "has ended: terminated" in sagas.output, verb
    assert sagas("send", "order-42", "approval") != 0
    assert "has ended, terminated" in sagas.errors


def test_parked_saga_can_be_resumed_or_compensated(
    sagas: SagasCommand, journals: JournalFile
) -> None:
    journals.write("order-42", started("reserve"), SagaParked("the saga function has changed"))
    details = sagas.json("show", "order-42")
    assert details["parked"] == "the saga function has changed"
    assert [each.removesuffix(f" --config {journals.config}") for each in details["commands"]] == [
        "syncpoint sagas resume order-42 --reason TEXT",
        "syncpoint sagas compensate order-42 --reason TEXT",
        "syncpoint sagas retry order-42 --reason TEXT",
        f"syncpoint sagas succeed order-42 {RESERVE} --result JSON --reason TEXT",
        f"syncpoint sagas fail order-42 {RESERVE} --reason TEXT",
        "syncpoint sagas terminate order-42 --reason TEXT",
    ]
    assert sagas("resume", "order-42", "--reason", "the old function is back") == 0
    assert isinstance(journals.events("order-42")[-1], SagaResumed)
    assert sagas.json("show", "order-42")["parked"] == ""
    journals.write("order-43", started("reserve"), SagaParked("the saga function has changed"))
    assert sagas.json("compensate", "order-43", "--reason", "too old")["recorded"] is True
    event = journals.events("order-43")[-1]
    assert isinstance(event, SagaCompensating)
    assert event.cause.message.endswith(": too old")


def test_suggested_commands_quote_saga_id(sagas: SagasCommand, journals: JournalFile) -> None:
    saga = "order 42; rm -r '*'"
    journals.write(saga, started("reserve"), SagaParked("the saga function has changed"))
    (command, *_) = sagas.json("show", saga)["commands"]
    program, group, *arguments = shlex.split(command.replace("TEXT", "mended"))
    assert (program, group) == ("syncpoint", "sagas") and sagas(*arguments) == 0
    assert isinstance(journals.events(saga)[-1], SagaResumed)


def test_skip_compensation(sagas: SagasCommand, journals: JournalFile) -> None:
    journals.write(
        "order-42",
        (started("reserve"), ended()),
        (SagaCompensating(CompensationCause("E", "e")), CompensationStarted(RESERVE, b'"r-1"')),
        failed(RESERVE, OperationKind.COMPENSATION),
        SagaParked("the compensation of reserve failed 1 times", RESERVE),
    )
    (view,) = sagas.json("list", "--state", "parked")["sagas"]
    assert view["doing"] == ["undo reserve, failed 1 times"]
    assert f"skip order-42 {RESERVE} --reason TEXT" in sagas.json("show", "order-42")["commands"][1]
    assert sagas("skip", "order-42", "charge", "--reason", "none") == 4
    assert f"has no step charge to compensate, but {RESERVE}" in sagas.errors
    assert sagas("skip", "order-42", "reserve", "--reason", "done by hand") == 0
    skipped = journals.events("order-42")[-1]
    assert isinstance(skipped, CompensationSkipped)
    assert (skipped.step, skipped.reason) == (RESERVE, "done by hand")
    assert sagas.json("show", "order-42")["steps"][0]["compensation"]["state"] == "skipped"


def test_damaged_journal_is_reported_and_others_are_listed(
    sagas: SagasCommand, journals: JournalFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    journals.write("order-42", started("reserve"))
    monkeypatch.setattr(codec, "FORMAT_VERSION", 9)
    journals.write("order-43", started("reserve"))
    monkeypatch.undo()
    good, bad = sagas.json("list")["sagas"]
    assert (good["parked"], bad["state"]) == ("", "RUNNING")
    assert "its journal cannot be read: entry 0" in bad["parked"]
    assert sagas("show", "order-43") == 1
    assert "saga order-43 cannot be shown: entry 0" in sagas.errors


def test_command_runs_as_subprocess(journals: JournalFile) -> None:
    journals.write("order-42", started("reserve"))
    command = [sys.executable, "-m", "syncpoint", "sagas", "list"]
    done = subprocess.run(
        [*command, "--config", str(journals.config)], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "order-42" in done.stdout
