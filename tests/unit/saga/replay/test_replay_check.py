"""The replay check predicts what workers would do with new code, and has no side effects."""

from __future__ import annotations

import asyncio
import json
import stat
import sys

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.cli import main
from syncpoint.coordinator.cli.commands.saga_replay import read_log
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.testing import assert_replays, assert_replays_blocking, check_replay
from tests.support.saga.deploys import DAY, Deploys, script
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

OLD = script("a", 5, 30 * DAY)


@pytest.fixture
async def deploys():
    deploys = Deploys()
    await deploys.run(OLD, DAY)
    return deploys


async def broken(deploy):
    raise KeyError("plan")


@pytest.mark.parametrize(
    "new", [script("b", 5, 30 * DAY), script("a", 0, 30 * DAY), script(broken)]
)
async def test_check_gives_the_reason_for_which_a_worker_parks(deploys, new):
    coordinator = deploys.define(new).coordinator
    (problem,) = (await check_replay(coordinator)).problems
    assert (problem.saga, problem.kind, problem.already_parked) == ("t1", "parked", False)
    with pytest.raises(AssertionError, match=r"t1 \(trial\): parked: the saga function has"):
        await assert_replays(coordinator)

    assert (await deploys.run(new)).parked == problem.reason
    (again,) = (await check_replay(coordinator)).problems
    assert (again.reason, again.already_parked) == (problem.reason, True)
    await assert_replays(deploys.define(OLD).coordinator)


async def test_check_runs_no_step_and_writes_nothing(deploys):
    coordinator = deploys.define(script("a", 5)).coordinator  # a worker would charge now
    before = [journal async for journal in read_log(coordinator)]
    assert (await assert_replays(coordinator)).checked == 1
    assert [journal async for journal in read_log(coordinator)] == before
    assert deploys.calls == ["a"]


async def test_check_reports_a_function_that_raises_after_the_last_answer(deploys):
    (problem,) = (await check_replay(deploys.define(script("a", 5, broken)).coordinator)).problems
    assert problem.kind == "fails" and "KeyError" in problem.reason


async def test_check_accepts_an_exception_after_an_undelivered_event():
    body = script(lambda deploy: deploy.event("rejected"), broken)
    deploys = Deploys()
    await deploys.run(body)
    await deploys.send("rejected", after=1)
    await assert_replays(deploys.define(body).coordinator)


async def test_check_reports_a_missing_function_or_step(deploys):
    (problem,) = (await check_replay(deploys.define(None).coordinator)).problems
    assert problem.kind == "unclaimed" and "no saga function is named trial" in problem.reason
    deploy = deploys.define(OLD)
    del deploy.sagas.steps["note"]
    (problem,) = (await check_replay(deploy.coordinator)).problems
    assert (problem.kind, problem.reason) == ("unclaimed", "no step is named note")


async def test_check_skips_other_services_but_reports_a_renamed_one(deploys):
    report = await check_replay(deploys.define(None, service="shipping").coordinator)
    assert (report.checked, report.problems, report.skipped) == (0, [], {"billing": 1})
    (problem,) = (await check_replay(deploys.define(OLD, service="invoices").coordinator)).problems
    assert "formerly=['billing']" in problem.reason


def test_check_rejects_a_missing_log(tmp_path):
    coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop")
    Sagas(coordinator)
    with pytest.raises(ConfigurationError, match="there is no decision log"):
        assert_replays_blocking(coordinator)
    assert list(tmp_path.iterdir()) == []


APPLICATION = """
from tests.support.saga.deploys import DAY, Deploys, script
same = Deploys("sqlite:///log.db").define(script("a", 5, 30 * DAY)).coordinator
changed = Deploys("sqlite:///log.db").define(script("a", 30 * DAY)).coordinator
offline = Deploys("sqlite:///absent.db").define(script("a", 30 * DAY)).coordinator
"""


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Run `syncpoint sagas` in a directory whose log has one unfinished saga."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "billing_app.py").write_text(APPLICATION)
    asyncio.run(Deploys("sqlite:///log.db").run(OLD, DAY))

    def run(line, application):
        code = main(["sagas", *line.split(), "--app", f"billing_app:{application}"])
        output = capsys.readouterr()
        return code, output.out + output.err

    yield run
    sys.modules.pop("billing_app", None)


def test_replay_command_checks_the_log_and_its_export(command, tmp_path):
    assert command("replay", "same") == (0, "Sagas checked: 1. Problems: 0.\n")
    code, output = command("replay --json", "changed")
    report = json.loads(output)
    assert (code, report["exit_code"], report["problems"][0]["kind"]) == (4, 4, "parked")

    assert command("export sagas.jsonl", "same")[0] == 0
    assert stat.S_IMODE((tmp_path / "sagas.jsonl").stat().st_mode) == 0o600
    assert command("replay --json --journals sagas.jsonl", "offline") == (4, output)
    assert not (tmp_path / "absent.db").exists()


def test_replay_command_rejects_damaged_exports(command, tmp_path):
    command("export sagas.jsonl", "same")
    header, saga, trailer = (tmp_path / "sagas.jsonl").read_text().splitlines()
    corrupt = json.dumps({**json.loads(saga), "entries": ["AQID"]})
    for lines, code, message in [
        ([header, saga], 2, "is incomplete"),
        ([], 2, "is not an export"),
        ([header, corrupt, trailer], 4, "unreadable"),
    ]:
        (tmp_path / "bad.jsonl").write_text("\n".join(lines))
        result, output = command("replay --journals bad.jsonl", "same")
        assert result == code and message in output


def test_export_command_overwrites_only_exports(command):
    assert [command("export sagas.jsonl", "same")[0] for _ in range(2)] == [0, 0]
    code, output = command("export log.db", "same")
    assert code == 2 and "is not an export" in output
