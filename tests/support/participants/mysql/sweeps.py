"""End overdue MySQL sessions as a later sweep would."""

from __future__ import annotations

from syncpoint.participants.mysql.deadlines import end_overdue_sessions
from syncpoint.participants.mysql.drivers import AsyncServerSession
from tests.support.participants.mysql.clients import connect
from tests.support.servers.mysql import MySQLDatabase

TIMEOUT = 300
"""A transaction timeout that does not pass during a test."""
OVERDUE = TIMEOUT + 5


async def sweep_after(seconds: int, database: MySQLDatabase, log: str, **options: object) -> int:
    """Sweep on a session whose clock is ahead, and return the number of ended sessions."""
    async with connect("aiomysql", database, **options) as connection:
        session = AsyncServerSession("stock", connection)
        await session.execute(f"SET timestamp = unix_timestamp() + {seconds}")
        return len(await end_overdue_sessions(log, session))
