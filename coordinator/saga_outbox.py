"""The interface of the *saga outbox*, between sagas and the participants that store it.

The outbox is a table in an application's database. The application inserts a saga's start or an
event in its own transaction. Workers *move* committed rows: they write them to the log, and then
delete them. Moving a row twice has no further effect, so rows are neither locked nor claimed.

A row that cannot be moved is *held*: it stays in the table with the reason and a time to retry.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Sequence
from enum import StrEnum
from typing import Any, Protocol, runtime_checkable

import msgspec

from .model import TransactionId


class RowKind(StrEnum):
    """The values of the column `kind`."""

    START = "start"
    """The start of a saga whose function the sender has."""
    START_BY_NAME = "start by name"
    EVENT = "event"


class SagaOutboxRow(msgspec.Struct, frozen=True):
    """A saga's start or an event. Only `payload` has application data.

    Attributes:
        cluster: The sender's cluster.
        service: The sender's service, or an empty string if it has no name.
        target_service: The service that the saga belongs to, or an empty string.
        saga: The saga's id, as the sender gave or generated it.
        kind: A `RowKind`. A later version may store others.
        name: The name of the saga function or of the event.
        payload: The start record or the event, after the payload codec.
        start_ms: The earliest start, or 0. It is for operators; the payload has it too.
        id: The row's number, once it is stored. Rows do not become visible in this order.
        problem: The reason that it is held, or an empty string.
    """

    cluster: str
    service: str
    target_service: str
    saga: str
    kind: str
    name: str
    payload: bytes
    start_ms: int = 0
    id: int = 0
    problem: str = ""


class RowFilter(msgspec.Struct, frozen=True):
    """The rows that a worker moves: those that its service has sent or is to receive.

    Attributes:
        services: The service's present and former names.
        functions: Its saga functions, which identify the starts of a sender without a name.
        skipped_senders: Other services, whose rows this worker cannot decode.
    """

    cluster: str
    services: Collection[str]
    functions: Collection[str]
    skipped_senders: Collection[str] = ()


class Hold(msgspec.Struct, frozen=True):
    """The reason that a row stays in the table.

    Attributes:
        problem: The text for operators, which has no application data.
        is_final: Workers do not try again. Otherwise they do, less often as the row ages.
    """

    row: SagaOutboxRow
    problem: str
    is_final: bool = False


class SagaOutbox(Protocol):
    """The table of one open participant. A request that fails raises `TransactionError`."""

    name: str
    """The participant's name."""
    has_table: bool
    """Whether the table existed at the last request."""

    @property
    def identity(self) -> str:
        """A text that differs between databases."""

    async def find_table(self) -> bool:
        """Update `has_table`, and return it."""

    async def read_due(self, rows: RowFilter, limit: int, retries: int) -> Sequence[SagaOutboxRow]:
        """Return the first `limit` new rows, and up to `retries` held ones that are due."""

    async def read_sagas(
        self, rows: RowFilter, sagas: Collection[str], limit: int, *, held_only: bool = False
    ) -> Sequence[SagaOutboxRow]:
        """Return the first `limit` rows of each saga id, except those that are held finally."""

    async def settle(self, moved: Sequence[SagaOutboxRow], holds: Sequence[Hold]) -> None:
        """Delete the moved rows, and hold the others. Rows that are gone are ignored."""

    async def listen(self, wake: Callable[[], None]) -> None:
        """Call `wake` after some commits of rows. Return if listening is or becomes impossible."""

    def create_sender(self, participants: Sequence[object]) -> SagaOutboxSender:
        """Return a sender for the outboxes of all these participants, which need not be open."""


class SagaOutboxSender(Protocol):
    """Inserts rows on the application's connections. A *caller* is a result of `adapt`."""

    def adapt(self, connection: object) -> Any:
        """Wrap a connection for one call, in an object with the attribute `is_async`.

        Raises:
            ConfigurationError: The connection is not supported.
        """

    async def check(self, caller: Any) -> TransactionId | None:
        """Return the global transaction that the caller has joined, or None for one of its own.

        Raises:
            TransactionError: It is in no transaction, or bypasses a global one.
        """

    async def store(self, caller: Any, row: SagaOutboxRow) -> None:
        """Insert a row, after `check`. Raises `ConfigurationError` if no worker would read it."""

    def run_blocking[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run, in this thread, a coroutine that only uses a synchronous caller."""


@runtime_checkable
class SagaOutboxProvider(Protocol):
    """A participant whose database can have a saga outbox."""

    @property
    def saga_outbox(self) -> SagaOutbox:
        """The table in the participant's database, which need not exist."""
