"""The replay check predicts what workers would do with new code, and has no side effects."""

from __future__ import annotations

import asyncio
import json
import stat
import sys

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.saga.journal.export import read_log, write_export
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
    before = [journal async for journal in read_log(coordinator.log_url)]
    assert (await check_replay(coordinator)).checked == 1
    assert [journal async for journal in read_log(coordinator.log_url)] == before
    assert deploys.calls == ["a"]


async def test_check_reports_a_function_that_raises_after_the_last_answer(deploys):
    (problem,) = (await check_replay(deploys.define(script("a", 5, broken)).coordinator)).problems
    assert problem.kind == "fails" and "KeyError" in problem.reason


async def give_up(deploy):
    raise TimeoutError


async def test_check_reports_a_function_that_would_compensate_after_the_last_answer(deploys):
    (problem,) = (await check_replay(deploys.define(script("a", 5, give_up)).coordinator)).problems
    assert problem.kind == "fails" and "TimeoutError" in problem.reason


async def test_check_accepts_an_expected_exception_after_an_undelivered_event():
    body = script(lambda deploy: deploy.event("rejected"), give_up)
    deploys = Deploys()
    await deploys.run(body)
    await deploys.send("rejected", after=1)
    await assert_replays(deploys.define(body).coordinator)


def approval(timeout=None):
    return lambda deploy: deploy.event("approved", timeout=timeout)


def beside_a_sleep(*parts):
    return lambda deploy: asyncio.gather(asyncio.sleep(2 * DAY), script(*parts)(deploy))


async def kinds(deploys, body, journals=None, **options):
    report = await check_replay(deploys.define(body, **options).coordinator, journals)
    return [problem.kind for problem in report.problems]


MOVED = {
    "sleep shortened": ((30 * DAY,), (20 * DAY,)),
    "sleep lengthened": ((30 * DAY,), (40 * DAY,)),
    "sleep removed": ((30 * DAY,), ()),
    "step added": ((30 * DAY,), ("a", 30 * DAY)),
    "sleep added": ((30 * DAY,), (2 * DAY, 30 * DAY)),
    "event timeout changed": ((approval(9 * DAY),), (approval(8 * DAY),)),
    "event timeout removed": ((approval(9 * DAY),), (approval(),)),
    "later sleep changed": ((beside_a_sleep(9 * DAY),), (beside_a_sleep(8 * DAY),)),
    "step added before a later sleep": (
        (beside_a_sleep(9 * DAY),),
        (beside_a_sleep("a", 9 * DAY),),
    ),
}


@pytest.mark.parametrize("change", MOVED)
async def test_check_reports_a_moved_due_time_until_it_is_deployed(change):
    old, new = (script(*parts) for parts in MOVED[change])
    deploys = Deploys()
    await deploys.run(old, DAY)
    assert await kinds(deploys, old) == []
    assert await kinds(deploys, new) == ["moved"]
    await deploys.run(new)
    assert await kinds(deploys, new) == []


async def test_check_accepts_a_changed_sleep_that_has_ended(deploys):
    assert await kinds(deploys, script("a", 2, 30 * DAY)) == []


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (None, 60, ["expired"]),
        (9 * DAY, 60, ["expired"]),
        (9 * DAY, 8 * DAY, ["moved"]),
        (9 * DAY, None, ["moved"]),
        (9 * DAY, 9 * DAY, []),
        (None, 9 * DAY, []),
    ],
)
async def test_check_reports_a_changed_saga_timeout(old, new, expected):
    body = script(DAY - 1, approval())
    deploys = Deploys()
    await deploys.run(body, DAY, timeout=old)
    assert await kinds(deploys, body, timeout=new) == expected
    state = await deploys.run(body, timeout=new)
    assert (state.cause is not None) == (expected == ["expired"])
    assert await kinds(deploys, body, timeout=new) == []


async def test_check_reports_a_new_saga_timeout_that_ends_before_the_sleep(deploys):
    assert await kinds(deploys, OLD, timeout=9 * DAY) == ["expired"]
    assert await kinds(deploys, OLD, timeout=31 * DAY) == []


async def test_check_accepts_an_expired_saga_timeout_past_the_pivot():
    body = script(lambda deploy: deploy.charge(), DAY - 1, approval())
    deploys = Deploys()
    await deploys.run(body, DAY)
    assert await kinds(deploys, body, timeout=60) == []


async def test_check_reports_an_added_timeout_that_has_expired():
    body = script(DAY - 1, approval())
    deploys = Deploys()
    await deploys.run(body, DAY)
    assert await kinds(deploys, lambda d: asyncio.wait_for(body(d), 60)) == ["expired"]
    assert await kinds(deploys, lambda d: asyncio.wait_for(body(d), 9 * DAY)) == []


async def test_check_judges_an_export_at_the_time_of_the_export(tmp_path):
    body, path = script(approval()), tmp_path / "sagas.jsonl"
    deploys = Deploys()
    await deploys.run(body)
    await write_export(read_log(deploys.define(body).coordinator.log_url), path)
    header, rest = path.read_text().split("\n", 1)
    assert await kinds(deploys, body, path, timeout=DAY) == []
    later = json.loads(header)
    later["exported_ms"] += 2 * DAY * 1000
    path.write_text(f"{json.dumps(later)}\n{rest}")
    assert await kinds(deploys, body, path, timeout=DAY) == ["expired"]
    del later["exported_ms"]  # as written by 0.3.0
    path.write_text(f"{json.dumps(later)}\n{rest}")
    assert await kinds(deploys, body, path, timeout=DAY) == []


async def test_check_reports_a_missing_function_or_step(deploys):
    (problem,) = (await check_replay(deploys.define(None).coordinator)).problems
    assert problem.kind == "unclaimed" and "no saga function is named trial" in problem.reason
    deploy = deploys.define(OLD)
    del deploy.sagas._registry.steps["note"]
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
shorter = Deploys("sqlite:///log.db").define(script("a", 5, 20 * DAY)).coordinator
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


def test_replay_command_lists_moved_due_times_and_can_allow_them(command):
    code, output = command("replay", "shorter")
    assert code == 4 and "t1 (trial): moved: its next timer was due at 20" in output
    code, output = command("replay --json --allow-moved", "shorter")
    assert (code, json.loads(output)["problems"][0]["kind"]) == (0, "moved")
    assert command("replay --allow-moved", "changed")[0] == 4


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
