"""The interface through which operators see the saga outbox; see `saga_outbox`.

It has no payloads, so nothing that it returns is application data.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Protocol, runtime_checkable

import msgspec

from .saga_outbox import RowKind


class WaitingSagaRow(msgspec.Struct, frozen=True):
    """A saga's start or an event in the saga outbox of the participant `database`.

    `name` is that of the function or the event, and `service` the one that the saga belongs to.
    `start_ms` is the earliest start, or 0. `problem` says why a worker could not move the row.
    `is_final` is true if workers do not try again.
    """

    database: str
    id: int
    saga: str
    kind: str
    name: str
    service: str
    created_ms: int
    start_ms: int
    problem: str
    is_final: bool

    @property
    def is_event(self) -> bool:
        return self.kind == RowKind.EVENT

    @property
    def due_ms(self) -> int:
        """The time from which the row needs a worker."""
        return max(self.created_ms, self.start_ms)


class SagaOutboxInspector(Protocol):
    """The table of a participant, which need not be open. Failures raise `TransactionError`."""

    async def list_missing_privileges(self) -> Sequence[str] | None:
        """Return the privileges on the table that the role lacks; None if there is no table."""

    async def read_first(
        self, cluster: str, limit: int, *, due_only: bool
    ) -> Sequence[WaitingSagaRow]:
        """Return up to `limit` held rows, and as many new ones, oldest first."""

    async def read_sagas(
        self, cluster: str, sagas: Collection[str], limit: int
    ) -> Sequence[WaitingSagaRow]:
        """Return up to `limit` rows with these saga ids, the held ones first."""

    async def find_other_cluster(self, cluster: str, seconds: float) -> str | None:
        """Return another cluster with a new row that is older than `seconds`, if there is one."""

    async def delete(self, saga: str, ids: Collection[int]) -> int:
        """Delete these rows of a saga, and return how many still existed."""


@runtime_checkable
class SagaOutboxInspectable(Protocol):
    """A participant whose database can have a saga outbox."""

    def _inspect_saga_outbox(self) -> SagaOutboxInspector: ...
