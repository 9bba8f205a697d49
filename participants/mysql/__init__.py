"""The MySQL and MariaDB participant, based on XA.

It imports only `syncpoint.adapter` and the ORM integrations. Read the protocol in this order:

1. `participant`: the methods that applications and the coordinator call, and the open branches.
2. `branch`: the XA statements, from XA START to XA COMMIT, on the branch's own session.
3. `markers`: a row that the branch inserts tells how it ended.
4. `recovery`: any process can list and finish the branches whose sessions are lost.

The others provide connections (`database`, `drivers`, `url`), the objects that
applications use (`connection`, `orm`) and `syncpoint check` (`check`).
"""

from __future__ import annotations

from syncpoint.adapter import requires_extra

with requires_extra("mysql"):
    from .drivers import DatabaseUnavailable
    from .participant import MySQL

__all__ = ["DatabaseUnavailable", "MySQL"]
