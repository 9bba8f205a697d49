"""The MySQL and MariaDB participant. Requires `syncpoint[mysql]`."""

from __future__ import annotations

from syncpoint.participants.mysql import DatabaseUnavailable, MySQL
from syncpoint.participants.mysql.connection import (
    BlockingMySQLConnection,
    BlockingMySQLCursor,
    MySQLConnection,
    MySQLCursor,
)

__all__ = [
    "BlockingMySQLConnection",
    "BlockingMySQLCursor",
    "DatabaseUnavailable",
    "MySQL",
    "MySQLConnection",
    "MySQLCursor",
]
