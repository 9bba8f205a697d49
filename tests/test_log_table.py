"""Every guarantee in the table of events in docs/log.md is covered by a test."""

from __future__ import annotations

import re
from pathlib import Path

TESTS = Path(__file__).parent
CONSENSUS = "etcd, ZooKeeper, Consul"
ELECTION = "leader_failover_changes_no_decision server_kill_loses_no_decision"
MEMBER_COPIED = "restored_database_is_resynchronized"
COVERED_BY = {
    ("crash", "SQLite"): "acknowledged_decisions_survive_kill",
    ("crash", "PostgreSQL"): (
        "killed_server_keeps_acknowledged_decisions "
        "crash_that_loses_unflushed_revisions_is_not_a_restore"
    ),
    ("crash", "Paxos"): "killed_databases_cost_no_decision",
    ("crash", CONSENSUS): ELECTION,
    ("synchronous failover", "PostgreSQL"): (
        "found_rows_are_withheld_until_replicated lossless_failover_ignores_lost_heartbeats "
        "log_promotion_is_shown_until_acknowledged"
    ),
    ("synchronous failover", "Paxos"): MEMBER_COPIED,
    ("synchronous failover", CONSENSUS): ELECTION,
    ("asynchronous failover", "PostgreSQL"): (
        "log_promotion_is_shown_until_acknowledged pooler_does_not_hide_replaced_server"
    ),
    ("asynchronous failover", "Paxos"): MEMBER_COPIED,
    ("restore", "SQLite"): (
        "restore_safety older_copy_of_log_is_rejected "
        "sqlite_copy_in_place_of_an_open_log_stays_refused"
    ),
    ("restore", "PostgreSQL"): (
        "older_copy_stays_fenced_after_a_restart "
        "lossless_log_notices_a_restore_while_no_process_runs"
    ),
    ("restore", "Paxos"): (
        "older_copy_of_primary_changes_no_decision check_reports_and_repairs_stale_member "
        "two_restored_databases_need_operator"
    ),
    ("restore", "etcd"): "decision_lost_in_restore_is_not_made_again",
    ("restore", "ZooKeeper, Consul"): (
        "zookeeper_backup_is_recorded_through_a_new_session "
        "consul_snapshot_is_recorded_by_an_idle_process declared_restore_raises_the_horizon"
    ),
    ("pooler switch", "PostgreSQL"): "pooler_does_not_hide_replaced_server",
    ("pooler switch", "Paxos"): "copy_behind_pooler_refuses_requests_of_open_session",
    ("pooler switch", "etcd"): "restore_raises_horizon_before_any_decision",
}


def test_every_guarantee_has_an_existing_test():
    page = (TESTS.parent / "docs" / "log.md").read_text()
    table = page.partition("| event | log | guarantee |")[2].partition("\n\n")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in table.splitlines()[2:]]
    assert {(event, log) for event, log, promise in rows if promise != "none"} == COVERED_BY.keys()
    sources = "".join(path.read_text() for path in TESTS.rglob("test_*.py"))
    defined = set(re.findall(r"def test_(\w+)\(", sources))
    assert set(" ".join(COVERED_BY.values()).split()) - defined == set()
