"""Bulk actions: preview the targets that match a filter, then act on exactly those."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from hashlib import blake2s

import msgspec

from syncpoint.coordinator.server.answers import Bulk, Done, Planned
from syncpoint.coordinator.server.problems import Problem, changed

AT_ONCE = 8
MANY_MOST = 1_000
SHOWN_MOST = 50


def shown_filter(request: msgspec.Struct, names: Iterable[str]) -> str:
    """Format a request's filter fields for the audit log."""
    values = msgspec.to_builtins(request, builtin_types=())
    return f"all with {' '.join(f'{name}={values[name]}' for name in names if values[name])}"


class One(msgspec.Struct, frozen=True):
    """One target of a bulk action, with its version and the function that acts on it."""

    target: str
    version: str
    act: Callable[[], Awaitable[Done]]


def version_of(items: Sequence[One], *, version: str, dry_run: bool) -> str:
    """Return the combined version of all targets.

    Raises:
        HTTPProblem: There are too many targets, or they have changed since the dry run that
            returned `version`.
    """
    if len(items) > MANY_MOST:
        raise Problem(
            409,
            f"more than {MANY_MOST} match, which is the limit for one action",
            "narrow the filter",
        )
    versions = " ".join(f"{item.target} {item.version}" for item in items)
    current = blake2s(versions.encode(), digest_size=6).hexdigest()
    if not dry_run and current != version:
        raise changed("the set of matching items", current)
    return current


async def do_to_all(
    items: Sequence[One], *, version: str, dry_run: bool
) -> tuple[Bulk, Sequence[str]]:
    """Act on all targets with bounded concurrency. One rejection does not stop the others.

    Returns:
        The result, and the targets on which the action took effect.
    """
    semaphore = asyncio.Semaphore(AT_ONCE)

    async def run(target: One) -> Planned:
        async with semaphore:
            try:
                done = await target.act()
            except Problem as problem:
                return Planned(target.target, problem.detail, refused=True)
        return Planned(target.target, done.left or done.said, bool(done.left), done.needless)

    results = await asyncio.gather(*map(run, items))
    refused = sum(item.refused for item in results)
    needless = sum(item.needless for item in results)
    bulk = Bulk(
        dry_run=dry_run,
        matching=len(items),
        done=len(items) - refused - needless,
        needless=needless,
        refused=refused,
        version=version,
        planned=results[:SHOWN_MOST],
    )
    return bulk, [item.target for item in results if not (item.refused or item.needless)]
