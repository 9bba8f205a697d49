"""Work that a server may commit but not prepare.

As a program, this runs it in slow Django transactions. Its arguments are two database URLs.
"""

from __future__ import annotations

import sys
from contextlib import closing
from functools import partial
from typing import Any

from django.db import connection

from tests.integration.differential.comparison import (
    MYSQL,
    POSTGRESQL,
    Difference,
    Scenario,
    Scenarios,
    differs,
)
from tests.integration.differential.databases import Database
from tests.integration.differential.engine_run import CONNECTION, DRIVERS, SESSIONS, execute
from tests.support.coordinator.slow_transactions import slow_transactions

TAKE = "UPDATE item SET quantity = quantity - 1 WHERE name = 'bolt'"
NOTIFY = "NOTIFY stock"
WORK = {
    POSTGRESQL: {
        "temporary_table": ["CREATE TEMPORARY TABLE draft (n int) ON COMMIT DROP", TAKE],
        "notify": [TAKE, NOTIFY],
        "only_notify": [NOTIFY],
        "listen": [TAKE, "LISTEN other"],
        "held_cursor": [TAKE, "DECLARE held CURSOR WITH HOLD FOR SELECT 1"],
        "exported_snapshot": [TAKE, "SELECT pg_export_snapshot()"],
        "deferred_trigger": ["INSERT INTO sale VALUES (1)", NOTIFY],
        "other_role": ["SET LOCAL ROLE pg_monitor", "INSERT INTO sale VALUES (1)", NOTIFY],
    },
    MYSQL: {
        "write": [TAKE],
        "named_lock": [TAKE, "SELECT GET_LOCK(CONCAT('job', CONNECTION_ID()), 0)"],
        "savepoint": [TAKE, "SAVEPOINT a", TAKE, "ROLLBACK TO a"],
    },
}


def records_decision_before_18(run: Any) -> bool:
    """Return True if the commit must leave the user's role, which fires the deferred triggers."""
    return run.log_url() == run.main.url and run.main.connection.info.server_version < 180000


OPTIONS = {
    "other_role": {
        "when": records_decision_before_18,
        **differs(
            Difference.ROLE, events=["notifications 1 [parts=0 sold]"], stored="parts=0 sold"
        ),
    }
}


def run_statements(statements: list[str], run: Any) -> None:
    def body(*target: Any) -> None:
        for statement in statements:
            execute(target[0] if target else connection, statement)

    if run.setup.way == "alias":
        run.cleanup.callback(connection.close)  # both runs would share its session state
    if run.is_mysql:
        run.call(body)
        return
    run.main.query("LISTEN stock")
    received: list[object] = []
    run.main.connection.add_notify_handler(received.append)
    run.cleanup.callback(run.main.connection.remove_notify_handler, received.append)
    run.call(body)
    run.main.query(NOTIFY)  # its own notification arrives after any earlier one
    run.note("notifications", len(received) - 1)


def build_scenarios(*ways: str) -> Scenarios:
    scenarios = Scenarios(*ways)
    for kind, work in WORK.items():
        for name, statements in work.items():
            program = partial(run_statements, statements)
            scenarios.append(Scenario(name, program, ways, kind, **OPTIONS.get(name, {})))
    return scenarios


SCENARIOS = build_scenarios(*SESSIONS, CONNECTION, *DRIVERS)

if __name__ == "__main__":
    from tests.integration.differential.django_run import compare_all, configure

    with closing(Database(sys.argv[1])) as main, closing(Database(sys.argv[2])) as audit:
        configure(main, audit, has_libraries=False)
        with slow_transactions():
            compare_all(build_scenarios("alias"), main, audit, "one")
