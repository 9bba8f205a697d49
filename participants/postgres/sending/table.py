"""The description of an outbox that the modules of this package need."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import msgspec

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.schema.interface import SchemaTarget

Insert = tuple[str, Sequence[Any]]
"""A statement with `%s` for each value, to which a WHERE clause can be appended."""


class Wording(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of error messages in which the outboxes differ."""

    item: str
    """What a row holds, such as "record"."""
    verb: str
    participle: str
    call: str
    unread: str
    """The consequence of a row in another table."""
    other_database_fix: str
    """The alternative to passing another connection. The name of a database follows it."""


class OutboxTable(Protocol):
    """A table in the database of each of some PostgreSQL participants."""

    name: str
    """Begins error messages."""
    table: str
    database_name: str
    """The participants' names, for messages."""

    @property
    def wording(self) -> Wording:
        """The parts of its error messages."""

    def list_databases(self) -> Sequence[Any]:
        """Return the participants, or none if only their names are known."""

    def find_address(self, database: Any) -> SchemaTarget:
        """Return the address to which a participant would connect now."""

    async def fetch_from(self, database: Any, query: str) -> list[dict[str, Any]]:
        """Run a query on a new connection of a participant, which need not be open."""

    def explain_error(self, error: BaseException, database: str) -> ConfigurationError | None:
        """Return the error that names the fix for a driver's schema or privilege error, or None."""

    def log_loss(self, reason: str) -> None:
        """Log that a session or connection has discarded a row when it could not raise."""


class CommitSignal(Protocol):
    """Wakes the readers of an outbox that run in this process."""

    def wake(self) -> None:
        """Announce a committed row."""

    def wake_before_commit(self) -> None:
        """Announce a row whose commit will not be announced."""
