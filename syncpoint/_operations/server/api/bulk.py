"""Bulk actions: preview the targets that match a filter, then act on exactly those."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from hashlib import blake2s

import msgspec

from ..errors import HTTPProblem, version_conflict
from .schemas import ActionResult, BulkItemResult, BulkResult

MAX_CONCURRENCY = 8
MAX_BULK_TARGETS = 1_000
MAX_REPORTED_RESULTS = 50


def format_filter(request: msgspec.Struct, names: Iterable[str]) -> str:
    """Format a request's filter fields for the audit log."""
    values = msgspec.to_builtins(request, builtin_types=())
    return f"all with {' '.join(f'{name}={values[name]}' for name in names if values[name])}"


class BulkTarget(msgspec.Struct, frozen=True):
    """One target of a bulk action, with its version and the function that acts on it.

    `version` is empty if the action has no effect on the target.
    """

    target: str
    version: str
    act: Callable[[], Awaitable[ActionResult]]


def check_bulk_version(items: Sequence[BulkTarget], *, version: str, dry_run: bool) -> str:
    """Return the combined version of all targets.

    Raises:
        HTTPProblem: There are too many targets, or they have changed since the dry run that
            returned `version`.
    """
    if len(items) > MAX_BULK_TARGETS:
        raise HTTPProblem(
            409,
            f"more than {MAX_BULK_TARGETS} match, which is the limit for one action",
            "narrow the filter",
        )
    versions = " ".join(f"{item.target} {item.version}" for item in items if item.version)
    current = blake2s(versions.encode(), digest_size=6).hexdigest()
    if not dry_run and current != version:
        raise version_conflict("the set of matching items", current)
    return current


async def run_bulk_action(
    items: Sequence[BulkTarget], *, version: str, dry_run: bool
) -> tuple[BulkResult, Sequence[str]]:
    """Act on all targets with bounded concurrency. One rejection does not stop the others.

    Returns:
        The result, and the targets on which the action took effect.
    """
    semaphore = asyncio.Semaphore(MAX_CONCURRENCY)

    async def run(target: BulkTarget) -> BulkItemResult:
        async with semaphore:
            try:
                done = await target.act()
            except HTTPProblem as problem:
                return BulkItemResult(target.target, problem.detail, refused=True)
        return BulkItemResult(target.target, done.left or done.said, bool(done.left), done.needless)

    results = await asyncio.gather(*map(run, items))
    refused = sum(item.refused for item in results)
    needless = sum(item.needless for item in results)
    bulk = BulkResult(
        dry_run=dry_run,
        matching=len(items),
        done=len(items) - refused - needless,
        needless=needless,
        refused=refused,
        version=version,
        planned=results[:MAX_REPORTED_RESULTS],
    )
    return bulk, [item.target for item in results if not (item.refused or item.needless)]
