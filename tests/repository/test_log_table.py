"""Every guarantee in the manual's table of log crashes and failovers is covered by a test."""

from __future__ import annotations

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
OTHERS = "ZooKeeper, Consul"
COVERED_BY = {
    ("SQLite", "Crash"): "acknowledged_decisions_survive_kill",
    ("SQLite", "Restore"): (
        "restore_safety older_copy_of_log_is_rejected "
        "sqlite_copy_in_place_of_an_open_log_stays_refused"
    ),
    ("PostgreSQL", "Crash"): (
        "killed_server_keeps_acknowledged_decisions "
        "crash_that_loses_unflushed_revisions_is_not_a_restore"
    ),
    ("PostgreSQL", "Failover"): (
        "found_rows_are_withheld_until_replicated lossless_failover_ignores_lost_heartbeats "
        "log_promotion_is_shown_until_acknowledged"
    ),
    ("PostgreSQL", "Restore"): (
        "older_copy_stays_fenced_after_a_restart "
        "lossless_log_notices_a_restore_while_no_process_runs"
    ),
    ("PostgreSQL", "Proxy switch"): "pooler_does_not_hide_replaced_server",
    ("Paxos", "Crash"): "killed_databases_cost_no_decision",
    ("Paxos", "Failover"): "restored_database_is_resynchronized",
    ("Paxos", "Restore"): (
        "older_copy_of_primary_changes_no_decision check_reports_and_repairs_stale_member "
        "two_restored_databases_need_operator"
    ),
    ("Paxos", "Proxy switch"): "copy_behind_pooler_refuses_requests_of_open_session",
    ("etcd", "Crash"): "leader_failover_changes_no_decision",
    ("etcd", "Failover"): "leader_failover_changes_no_decision",
    ("etcd", "Restore"): "decision_lost_in_restore_is_not_made_again",
    ("etcd", "Proxy switch"): "restore_raises_horizon_before_any_decision",
    (OTHERS, "Crash"): "server_kill_loses_no_decision",
    (OTHERS, "Failover"): "server_kill_loses_no_decision",
    (OTHERS, "Restore"): (
        "zookeeper_backup_is_recorded_through_a_new_session "
        "consul_snapshot_is_recorded_by_an_idle_process declared_restore_raises_the_horizon"
    ),
}


def test_every_guarantee_has_an_existing_test():
    page = (TESTS.parent / "docs" / "operations" / "decision-log.md").read_text()
    table = page[page.index("| Log | Crash |") :].partition("\n\n")[0]
    (_, *events), _, *rows = (
        [cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()
    )
    promised = {
        (log, event)
        for log, *cells in rows
        for event, cell in zip(events, cells, strict=True)
        if cell != "undetected"
    }
    assert promised == COVERED_BY.keys()
    sources = "".join(path.read_text() for path in TESTS.rglob("test_*.py"))
    defined = set(re.findall(r"def test_(\w+)\(", sources))
    assert set(" ".join(COVERED_BY.values()).split()) - defined == set()
