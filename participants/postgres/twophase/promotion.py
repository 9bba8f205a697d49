"""Find the commits that a promoted or restored server has lost."""

from __future__ import annotations

from collections.abc import Sequence

from syncpoint.coordinator.model import Branch

from ..connection.server_connection import ServerConnection
from ..sql.responses import DatabaseUnavailable
from ..sql.statements import PostgresBranchToken

_BATCH = 10_000
_LOST = (
    "SELECT x FROM unnest('{{{}}}'::xid8[]) AS x WHERE CASE "
    "WHEN x >= pg_snapshot_xmax(pg_current_snapshot()) THEN true "
    "ELSE pg_xact_status(x) = 'aborted' END"
)


async def find_lost(connection: ServerConnection, branches: Sequence[Branch]) -> list[Branch]:
    """Return the committed branches of earlier timelines whose xid is unassigned or aborted.

    A lost xid that another transaction has reused and committed is not found.

    Raises:
        DatabaseUnavailable: The server did not respond.
    """
    server = connection.server_info
    by_xid = {
        token.xid8: branch
        for branch in branches
        if (token := PostgresBranchToken.decode(branch.token)) is not None
        and token.xid8
        and token.system_identifier == server.system_identifier
        and token.timeline < server.timeline
    }
    xids, lost = sorted(by_xid), []
    for start in range(0, len(xids), _BATCH):
        batch = ",".join(map(str, xids[start : start + _BATCH]))
        reply = await connection.execute(_LOST.format(batch).encode())
        if not reply.succeeded:
            raise DatabaseUnavailable(f"could not look up transactions after a promotion: {reply}")
        lost += [by_xid[int(xid)] for (xid,) in reply.rows if xid]
    return lost
