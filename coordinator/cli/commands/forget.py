"""`syncpoint forget`: acknowledge incidents that an operator has dealt with."""

from __future__ import annotations

import asyncio

import msgspec

from ...admin.acknowledge import (
    AcknowledgeResult,
    acknowledge,
    acknowledge_server_incident,
    format_incident,
)
from ...admin.decisions import parse_reason
from ...admin.detail import parse_id
from ...coordinator import Coordinator
from ...log.base import Incident
from ...log.incidents import is_server_incident
from ...model import TransactionId
from ..identity import operator_name
from ..messages import notify
from ..output import print_json, stdout_console
from .show import EXIT_NOT_FOUND, report_not_found

EXIT_FORGOTTEN = 0
EXIT_NEEDS_ATTENTION = 4


def run(coordinator: Coordinator, transaction: str, reason: str, *, as_json: bool) -> int:
    """Acknowledge incidents and return the exit code. Raise `ConfigurationError` for a bad id."""
    if is_server_incident(transaction.strip()):
        return _run_for_server(coordinator, transaction.strip(), parse_reason(reason), as_json)
    transaction_id, reason = parse_id(transaction), parse_reason(reason)
    result = asyncio.run(_forget(coordinator, transaction_id, reason))
    if not result.known:
        report_not_found(transaction_id, result.status, as_json=as_json)
        return EXIT_NOT_FOUND
    code = EXIT_NEEDS_ATTENTION if result.left else EXIT_FORGOTTEN
    if as_json:
        print_json(_to_json(transaction_id, result, code))
    elif result.forgotten:
        for incident in result.forgotten:
            stdout_console().print(f"acknowledged: {format_incident(incident)}", soft_wrap=True)
    elif not result.left:
        message = f"transaction {transaction_id}: there is nothing to acknowledge"
        stdout_console().print(message, soft_wrap=True)
    for line in result.left.values():
        notify(line)
    return code


def _run_for_server(coordinator: Coordinator, gid: str, reason: str, as_json: bool) -> int:
    incident = asyncio.run(_forget_server_incident(coordinator, gid, reason))
    code = EXIT_NOT_FOUND if incident is None else EXIT_FORGOTTEN
    if as_json:
        forgotten = [msgspec.to_builtins(incident)] if incident else []
        print_json({"incident": gid, "forgotten": forgotten, "exit_code": code})
    elif incident is not None:
        stdout_console().print(f"acknowledged: {format_incident(incident)}", soft_wrap=True)
    if incident is None:
        notify(f"there is no incident {gid}: `syncpoint list` shows the unacknowledged ones")
    return code


async def _forget_server_incident(
    coordinator: Coordinator, gid: str, reason: str
) -> Incident | None:
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        return await acknowledge_server_incident(
            coordinator.engine().log, gid, reason, operator_name()
        )
    finally:
        await coordinator.close()


async def _forget(
    coordinator: Coordinator, transaction: TransactionId, reason: str
) -> AcknowledgeResult:
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        return await acknowledge(coordinator, transaction, reason, operator_name())
    finally:
        await coordinator.close()


def _to_json(transaction: TransactionId, result: AcknowledgeResult, code: int) -> dict[str, object]:
    return {
        "transaction": transaction,
        "forgotten": [msgspec.to_builtins(incident) for incident in result.forgotten],
        "left": result.left,
        "exit_code": code,
    }
