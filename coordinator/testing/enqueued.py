"""`enqueued_sagas`: read the sagas and events that wait in the saga outbox.

They are read from the table, so the database decides which ones a rollback has discarded. psycopg
is optional, so the functions import it when they are called.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from syncpoint.saga.journal import outbox_rows, starts
from syncpoint.saga.worker.extension import list_runtimes
from syncpoint.saga.worker.real_databases import may_have_real_rows
from syncpoint.saga.worker.runtime import SagaRuntime

from ..coordinator import Coordinator
from ..errors import ConfigurationError
from ..saga_outbox import RowKind, SagaOutboxProvider, SagaOutboxRow
from ..stores.postgresql.quoting import hex_bytea
from ..transaction.context import active_transaction
from ..values.stored import to_plain
from .rows import (
    fetch_in_transaction,
    fetch_in_transaction_blocking,
    parse_json_lines,
    select_as_json_lines,
)

_TABLE = "syncpoint_saga_outbox"
_HAS_TABLE = f"SELECT 1 WHERE to_regclass('{_TABLE}') IS NOT NULL"
_SELECT = f"""\
SELECT id, cluster, service, target_service, saga, kind, name, start_ms, problem,
       encode(payload, 'hex') AS payload
  FROM {_TABLE}"""

_Entry = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class EnqueuedSaga:
    """A saga's start, or an event for a saga, as `enqueued_sagas` returns it.

    Attributes:
        id: The saga's id.
        name: The name of the saga function, or None for an event.
        arguments: The function's arguments by name. They are plain data if it is not defined here.
        at: The earliest start, if the caller gave one.
        event: The name of the event, or None for a start.
        value: The event's value, as plain data.
    """

    id: str
    name: str | None = None
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)
    at: datetime | None = None
    event: str | None = None
    value: Any = None


async def enqueued_sagas(
    coordinator: Coordinator, *, connection: object = None
) -> list[EnqueuedSaga]:
    """Return the sagas and events that were enqueued on a connection and not rolled back.

    These are the visible rows of the saga outbox that no worker has moved: committed ones, and
    those in the transaction of `connection`, of `rolled_back` or of a Django `TestCase`. A saga
    that was enqueued without a connection is in the decision log, where `Sagas.list` finds it.

    Args:
        coordinator: The application's coordinator. It must be open, unless `connection` is given
            or its PostgreSQL participants are Django aliases.
        connection: Return the rows that this session or connection sees, such as that of a fixture
            that rolls back.

    Returns:
        Each database's starts and events, oldest first.

    Raises:
        ConfigurationError: The coordinator has no `Sagas`, or `connection` is unsuitable.
    """
    runtimes = require_runtimes(coordinator, "enqueued_sagas")
    if connection is not None:
        entries = await _fetch(connection, _build_query(coordinator), is_async=True)
    else:
        entries = await _read_waiting_rows(coordinator)
    return [_decode(runtimes, entry) for entry in entries]


def enqueued_sagas_blocking(
    coordinator: Coordinator, *, connection: object = None
) -> list[EnqueuedSaga]:
    """Return the sagas and events that a synchronous test has enqueued; see `enqueued_sagas`.

    Args:
        coordinator: The application's coordinator.
        connection: Return the rows that this synchronous session or connection sees.

    Returns:
        Each database's starts and events, oldest first.

    Raises:
        ConfigurationError: The coordinator has no `Sagas`, or `connection` is unsuitable.
    """
    runtimes = require_runtimes(coordinator, "enqueued_sagas")
    if connection is not None:
        entries = _read_on(coordinator, connection)
    else:
        databases = _list_databases(coordinator)
        entries = [entry for each in databases for entry in _read_blocking(coordinator, each)]
    return [_decode(runtimes, entry) for entry in entries]


def require_runtimes(coordinator: Coordinator, function: str) -> list[SagaRuntime]:
    """Return the runtimes of a helper's argument. Raises `ConfigurationError`."""
    if not isinstance(coordinator, Coordinator):
        raise ConfigurationError(
            f"{function}() got {type(coordinator).__name__}: give the application's Coordinator"
        )
    if runtimes := list_runtimes(coordinator):
        return runtimes
    raise ConfigurationError(
        f"{function}(): this coordinator has no `Sagas`: import the module that creates them"
    )


def count_stored_rows(coordinator: Coordinator) -> int:
    """Return how many rows this process has inserted, so that other tests need no query."""
    return sum(runtime.stored_rows for runtime in list_runtimes(coordinator))


async def _read_waiting_rows(coordinator: Coordinator) -> list[_Entry]:
    """Return the columns of the cluster's rows, in every database that the test may use."""
    entries = []
    for database in _list_databases(coordinator):
        if _get_alias(database) is not None and active_transaction() is None:
            from asgiref.sync import sync_to_async  # runs in the thread of the test's connection

            entries += await sync_to_async(_read_blocking)(coordinator, database)
        else:
            entries += await _run_in(coordinator, database, _build_query(coordinator))
    return entries


async def describe_held_rows(coordinator: Coordinator) -> list[str]:
    """Describe the committed rows that a worker has failed to move, if this process stores any."""
    query = _build_query(coordinator)
    return [
        f"the {entry['kind']} {entry['name']} of saga {entry['saga']} is held in the saga outbox: "
        f"{entry['problem']}"
        for database in (_list_databases(coordinator) if count_stored_rows(coordinator) else ())
        if not may_have_real_rows(coordinator, database)
        for entry in parse_json_lines(await database.saga_outbox.execute(query))
        if entry["problem"]
    ]


async def delete_waiting_rows(coordinator: Coordinator) -> None:
    """Delete the cluster's rows in the databases of `list_uncleaned_databases`."""
    delete = f"DELETE FROM {_TABLE} WHERE {_build_condition(coordinator)}"
    for database in list_uncleaned_databases(coordinator):
        await database.saga_outbox.execute(delete)


def list_uncleaned_databases(coordinator: Coordinator) -> list[Any]:
    """Return the databases other than Django's aliases, which its runners empty."""
    return [each for each in _list_databases(coordinator) if _get_alias(each) is None]


def _list_databases(coordinator: Coordinator) -> Iterator[Any]:
    if (transaction := active_transaction()) is not None and transaction.is_doomed:
        return
    for participant in coordinator.participants:
        alias = _get_alias(participant)
        is_left_out = participant.name in coordinator.unreachable or (
            alias and (alias.is_forbidden() or alias.is_left_out_of_tests())
        )
        if isinstance(participant, SagaOutboxProvider) and not is_left_out:
            yield participant


def _get_alias(participant: object) -> Any:
    return getattr(participant, "_django", None)


def _build_condition(coordinator: Coordinator) -> str:
    return f"convert_to(cluster, 'UTF8') = {hex_bytea(coordinator.cluster.encode())}"


def _build_query(coordinator: Coordinator) -> str:
    return select_as_json_lines(f"{_SELECT} WHERE {_build_condition(coordinator)}")


async def _run_in(coordinator: Coordinator, database: Any, query: str) -> list[_Entry]:
    async with coordinator.transaction():
        if not await fetch_in_transaction(database, _HAS_TABLE):
            return []
        return parse_json_lines(await fetch_in_transaction(database, query))


def _read_blocking(coordinator: Coordinator, database: Any) -> list[_Entry]:
    if (alias := _get_alias(database)) is not None:
        from django.db import connections

        return _read_on(coordinator, connections[alias.alias])
    with coordinator.blocking.transaction():
        if not fetch_in_transaction_blocking(database, _HAS_TABLE):
            return []
        return parse_json_lines(fetch_in_transaction_blocking(database, _build_query(coordinator)))


def _read_on(coordinator: Coordinator, connection: object) -> list[_Entry]:
    from syncpoint.participants.local.connections import run_blocking

    return run_blocking(_fetch(connection, _build_query(coordinator), is_async=False))


async def _fetch(connection: object, query: str, *, is_async: bool) -> list[_Entry]:
    from syncpoint.participants.postgres.sending.sagas import PostgresSagaSender

    caller = PostgresSagaSender(()).adapt(connection)
    if caller.is_async != is_async:
        kind = "an asynchronous" if caller.is_async else "a synchronous"
        call = "await enqueued_sagas" if caller.is_async else "enqueued_sagas_blocking"
        raise ConfigurationError(
            f"connection is {kind} {type(connection).__name__}. Fix: write `{call}(...)`"
        )
    return parse_json_lines(await caller.fetch(query)) if await caller.fetch(_HAS_TABLE) else []


def _decode(runtimes: list[SagaRuntime], entry: _Entry) -> EnqueuedSaga:
    columns = {name: entry[name] for name in SagaOutboxRow.__struct_fields__}
    columns["payload"] = bytes.fromhex(entry["payload"])
    row = SagaOutboxRow(**columns)
    payloads = runtimes[0].payloads
    if row.kind == RowKind.EVENT:
        value = outbox_rows.decode_event(payloads, row).sent.value
        return EnqueuedSaga(row.saga, event=row.name, value=to_plain(value, reveal_secrets=True))
    body = outbox_rows.decode_start(payloads, row)
    at = datetime.fromtimestamp(body.at_ms / 1000, UTC) if body.at_ms else None
    arguments = _decode_arguments(runtimes, row, starts.get_arguments(body, ()))
    return EnqueuedSaga(row.saga, row.name, arguments, at)


def _decode_arguments(
    runtimes: list[SagaRuntime], row: SagaOutboxRow, data: bytes
) -> dict[str, Any]:
    for registry in (runtime.registry for runtime in runtimes):
        saga = registry.find_saga(row.name)
        if saga is not None and row.target_service == registry.services.name:
            codec = saga.arguments_codec
            positional, by_keyword = codec.decode(data)
            names = (parameter.name for parameter in codec.parameters)
            return dict(zip(names, positional, strict=False)) | by_keyword
    return dict(to_plain(bytes(data), reveal_secrets=True))
