"""A slow transaction on one database commits a `NOTIFY`, even one that depends on a condition."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psycopg
from helpers import create_bookings, take_bookings

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

URL = os.environ["DATABASE_URL"]
LOG = "sqlite:///log.db"
jobs = PostgreSQL("jobs", URL, prepare_slow_transactions=False)
coordinator = Coordinator(LOG, cluster="shop", participants=[jobs])


def is_listed(transaction_id: str) -> bool:
    """Return whether operators see the transaction, as they do once it is slow."""
    command = [sys.executable, "-S", "-m", "syncpoint", "list", "--json"]
    return transaction_id in subprocess.check_output(command, text=True)


Path("syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{LOG}"\n')
create_bookings(URL)
with psycopg.connect(URL, autocommit=True) as listener, coordinator.blocking:
    listener.execute("LISTEN jobs")
    with coordinator.blocking.transaction(timeout=60) as transaction:
        connection = jobs.blocking.connection()
        connection.execute("INSERT INTO booking (name) VALUES ('slow')")
        connection.execute("SELECT pg_notify('jobs', name) FROM booking WHERE name = 'slow'")
        while not is_listed(transaction.id_in_logs):
            pass
    assert [each.payload for each in listener.notifies(timeout=60, stop_after=1)] == ["slow"]
assert take_bookings(URL) == {"slow"}
print("done")
