"""The optional interface by which a participant declares the tables that it needs.

It is separate from `postgresql`, because that module needs psycopg, which is optional.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import msgspec


class SchemaTarget(msgspec.Struct, frozen=True):
    """The database that some tables belong in.

    Attributes:
        server: The server's address, without credentials.
        database: The database's name.
        connect_command: The line that switches the database's command-line client to it.
        client: The command that starts that client. Databases with the same one share a script.
        url_schemes: The schemes of the admin URLs that apply to it, the usual one first.
        has_transactional_ddl: True if its statements can run in one transaction.
    """

    server: str
    database: str
    connect_command: str
    client: str = "psql"
    url_schemes: tuple[str, ...] = ("postgresql", "postgres")
    has_transactional_ddl: bool = True

    def __str__(self) -> str:
        return f"{self.server}/{self.database}"


class DatabaseSchema(Protocol):
    """The tables that a participant or the decision log needs in one database."""

    @property
    def participants(self) -> Sequence[str]:
        """The participant that needs the tables, then any other that owns the database.

        It is empty for the decision log.
        """

    @property
    def target(self) -> SchemaTarget:
        """The database, as far as it is known without connecting."""

    def statements(self, roles: Sequence[str]) -> Sequence[str]:
        """Return idempotent statements that create the tables.

        Args:
            roles: The roles that get access.
        """

    async def apply(
        self, roles: Sequence[str] = (), admin_url: str | None = None, *, keep_server: bool = False
    ) -> bool:
        """Run the statements.

        Args:
            roles: The roles that get access.
            admin_url: The login to use instead of the configured one.
            keep_server: Reject an `admin_url` that names a host, as it is used for several servers.

        Returns:
            True if anything was missing.

        Raises:
            ConfigurationError: The statements could not be run, or left a role without access.
        """


@runtime_checkable
class SchemaProvider(Protocol):
    """A participant that needs tables. `syncpoint schema` prints or creates them."""

    def schemas(self) -> Sequence[DatabaseSchema]:
        """Return the tables by database, without connecting. The participant may be closed."""
