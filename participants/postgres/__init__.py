"""The PostgreSQL participant. The `embedded` submodule runs a server for tests and demos.

The server behavior that this package relies on is tested in `tests/integration/postgres`.
`test_response_table.py` checks each response to PREPARE, COMMIT, COMMIT PREPARED and ROLLBACK
PREPARED on PostgreSQL 13 and 18, and `planted_misreadings.py` checks that it detects wrong
interpretations. These cases have no test on a real server:

- Foreign data wrappers other than `postgres_fdw`. A write there counts as a local write, and the
  wrapper decides whether PREPARE rejects it.
- A vacuum that truncates the commit log below a branch's xid. The tests use xid 3, which is as old.
- A full or broken disk (53100, 58030). The tests raise these errors from a trigger.
- `pg_dump`, which omits prepared work. `syncpoint drain` waits until there is none.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import requires_extra

with requires_extra("postgres"):
    from .participant import PostgreSQL
    from .sql.responses import DatabaseUnavailable

__all__ = ["DatabaseUnavailable", "PostgreSQL"]
