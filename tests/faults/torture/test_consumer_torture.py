"""Short runs of the consumer torture on real servers, without and with planted bugs."""

from __future__ import annotations

import pytest

from tests.faults.torture.consumers.checker import REQUIRED_EFFECTS, check, count_occurred_faults
from tests.faults.torture.consumers.run import GroupTorture, run
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.long

FAULTS = tuple(REQUIRED_EFFECTS)


@pytest.mark.parametrize("faults", [FAULTS[::2], FAULTS[1::2]], ids=["even", "odd"])
async def test_consumer_torture_finds_no_violation(faults, stock_server, broker, tmp_path):
    evidence = await run(GroupTorture(faults=faults), stock_server.start(), broker, tmp_path)
    assert check(evidence) == {}, f"the logs are in {tmp_path}"
    assert count_occurred_faults(evidence).keys() == set(faults)


@pytest.mark.parametrize(
    ("bug", "fault", "rule"),
    [
        ("no-fence", "pause-in-handler", "repeated"),
        ("separate-transaction", "kill-before-commit", "lost"),
        ("trusted-copy", "kill-after-commit", "repeated"),
    ],
)
async def test_consumer_torture_finds_planted_bug_at_aimed_record(
    bug, fault, rule, stock_server, broker, tmp_path
):
    options = GroupTorture(members=("async", "sync"), faults=[fault], timeout=PATIENCE, planted=bug)
    evidence = await run(options, stock_server.start(), broker, tmp_path)
    assert evidence.failures == []
    (injected,) = evidence.faults
    assert any(each.startswith(f"{injected.call.place} ") for each in check(evidence)[rule])
