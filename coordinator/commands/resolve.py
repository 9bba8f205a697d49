"""`syncpoint resolve`: apply an operator's decision to a transaction or a branch."""

from __future__ import annotations

import asyncio

import msgspec

from syncpoint.coordinator.commands.output import print_json, results
from syncpoint.coordinator.commands.telling import tell
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.operating.resolving import Order, Refusal, Resolution, resolve

EXIT_RESOLVED = 0
EXIT_LEFT = 3
EXIT_REFUSED = 4


def run(coordinator: Coordinator, request: Order, *, as_json: bool) -> int:
    """Apply the decision, print the result and return the exit code."""
    rejection, resolution = "", Resolution("")
    try:
        resolution = asyncio.run(_resolve(coordinator, request))
    except Refusal as error:
        rejection = one_line(error)
    code = EXIT_REFUSED if rejection else EXIT_LEFT if resolution.left else EXIT_RESOLVED
    if as_json:
        print_json(_as_plain(request, resolution, rejection, code))
    elif resolution.said:
        prefix = "dry run, nothing was changed: " if request.dry_run else ""
        results().print(prefix + resolution.said, soft_wrap=True)
    for line in filter(None, (rejection, resolution.left)):
        tell(line)
    return code


async def _resolve(coordinator: Coordinator, request: Order) -> Resolution:
    await coordinator.open(sweep=False, tolerate_unreachable=True)
    try:
        return await resolve(coordinator, request)
    finally:
        await coordinator.close()


def _as_plain(
    request: Order, resolution: Resolution, rejection: str, code: int
) -> dict[str, object]:
    return {
        "transaction": request.transaction,
        "branch": request.branch,
        "asked": request.verb,
        "dry_run": request.dry_run,
        "refused": rejection,
        "said": resolution.said,
        "branches": [
            {"participant": branch.participant, "branch": branch.id}
            for branch in resolution.branches
        ],
        "left": resolution.left,
        "ending": msgspec.to_builtins(resolution.ending),
        "word": msgspec.to_builtins(resolution.word),
        "exit_code": code,
    }
