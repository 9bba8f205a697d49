"""Warn when a call skips its work because another service has committed its idempotency key.

Services share one key space, and their names may be defaults that say nothing. So a commit counts
as foreign if it used only resources that this service lacks, or one such resource under an explicit
service name. Branches of called services are left out, since no caller has their resources.

The evidence is the decision record, so that keys store nothing for this warning. It is purged
before the key, but services that handle the same events also collide on recent ones.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from weakref import WeakKeyDictionary

from ..description import decode_description
from ..engine.engine import TransactionEngine
from ..errors import TransactionError
from ..log.base import KeyAttempt
from ..model import Branch
from ..runtime.log_setup import emit, retry_level

logger = logging.getLogger("syncpoint.keys")

MAX_READ_SECONDS = 1.0
"""How long a repeated call waits for the decision record, which only the warning needs."""
MAX_COUNTED_FUNCTIONS = 100
"""Further functions share one count, because the names of blocks may be unbounded."""

_foreign_calls: WeakKeyDictionary[TransactionEngine, Counter[str]] = WeakKeyDictionary()


async def warn_if_foreign(
    engine: TransactionEngine, key: str, function: str, committed: KeyAttempt, deadline: float
) -> None:
    """Warn if the attempt that `committed` the key was another service's. Ignores log errors."""
    if committed.member == engine.member:
        return
    try:
        async with asyncio.timeout_at(min(deadline, engine.loop.time() + MAX_READ_SECONDS)):
            service = await _find_other_service(engine, committed)
    except (TransactionError, TimeoutError):
        return
    if service is None:
        return
    counts = _foreign_calls.setdefault(engine, Counter())
    counted = function if function in counts or len(counts) < MAX_COUNTED_FUNCTIONS else ""
    counts[counted] += 1
    level = retry_level(counts[counted])
    message = (
        "{function} skips its work: service {service} has committed idempotency key {key:r} in "
        "resources that this process lacks. All services of a log share their keys. Unless this "
        "is a repeat of that work, begin each key with the name of its service"
    )
    emit(
        logger,
        level,
        "key-of-other-service",
        message,
        function=function or "a transaction",
        service=service or "(unnamed)",
        key=key,
        transaction=committed.transaction,
    )


async def _find_other_service(engine: TransactionEngine, committed: KeyAttempt) -> str | None:
    """Return the service that committed an attempt, or None if it may be this one."""
    record = (await engine.log.read(committed.transaction)).record
    if record is None:
        return None
    branches = [each for each in record.decision.named if each.xid.member == committed.member]
    await engine.locator.load_members((each.participant, committed.member) for each in branches)
    foreign = [branch for branch in branches if not _is_in_own_resource(engine, branch)]
    if not foreign:
        return None
    service = decode_description(record.description).service
    resources = filter(None, map(engine.locator.find_resource, foreign))
    is_named = any(service in resource.services for resource in resources)
    return service if is_named or foreign == branches else None


def _is_in_own_resource(engine: TransactionEngine, branch: Branch) -> bool:
    """Return whether this process has a branch's resource, or its named service has used it."""
    identities = engine.locator.identities
    resource = engine.locator.find_resource(branch)
    if resource is None:  # only the participant's name is known
        return branch.participant in identities
    return resource.identity in identities.values() or engine.names.service in resource.services
