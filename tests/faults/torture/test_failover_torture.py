"""A short run of the failover torture on real servers."""

from __future__ import annotations

from typing import get_args

import pytest

from tests.faults.torture.failover.model import Kind
from tests.faults.torture.failover.relays import RELAY_SETUPS, run_relays
from tests.faults.torture.failover.run import Options, run


@pytest.mark.long
@pytest.mark.parametrize(("setup", "beside"), [("participant", None), ("separate", "0.9.0")])
def test_failover_torture_finds_no_violation(setup, beside, tmp_path):
    faults = ("kill-commit", "promote-cut-off")
    options = Options(setup=setup, seed=1, seconds=0, faults=faults, beside=beside)
    result = run(options, tmp_path, print)
    assert result.violations == {}, f"logs and evidence are in {tmp_path}"
    assert result.faults.keys() == set(faults)
    assert all(result.responses[kind, "committed"] for kind in get_args(Kind))


@pytest.mark.long
@pytest.mark.kafka4
@pytest.mark.parametrize("setup", RELAY_SETUPS)
def test_relays_publish_each_order_once_through_a_failover(setup, tmp_path):
    options = Options(setup=setup, seed=1, seconds=0, faults=["promote-cut-off"])
    assert run_relays(options, tmp_path, print).violations == {}, f"logs are in {tmp_path}"


@pytest.mark.long
@pytest.mark.kafka4
def test_relays_that_start_while_the_log_is_unavailable_publish_after_a_restart(tmp_path):
    lines = []
    options = Options(setup="two-phase-rounds", seed=2, seconds=0, faults=["cancel-wait"])
    assert run_relays(options, tmp_path, lines.append).violations == {}, f"logs are in {tmp_path}"
    assert lines[0].endswith("new relays")
