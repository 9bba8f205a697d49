"""Warn when a call skips its work because another service has committed its idempotency key.

Services share one key space, and their names may be defaults that say nothing. So a commit counts
as foreign if it used only resources that this process lacks, or one such resource under another
service name. Branches of called services are left out, since no caller has their resources.

A decorated function stores its `KeyOrigin` with the key. For a block or an earlier release, the
origin comes from the decision record, which is purged sooner.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import Counter
from contextlib import suppress
from weakref import WeakKeyDictionary

from ..description import decode_description
from ..engine.driver import TransactionDriver
from ..engine.engine import TransactionEngine
from ..errors import TransactionError
from ..log.base import KeyAttempt
from ..runtime.log_setup import emit, retry_level
from .fingerprint_codec import KeyOrigin

logger = logging.getLogger("syncpoint.keys")

MAX_READ_SECONDS = 1.0
"""How long a repeated call waits for the decision record, which only the warning needs."""
MAX_COUNTED_FUNCTIONS = 100
"""Further functions share one count, because the names of blocks may be unbounded."""

_foreign_calls: WeakKeyDictionary[TransactionEngine, Counter[str]] = WeakKeyDictionary()


def build_origin(engine: TransactionEngine, driver: TransactionDriver) -> KeyOrigin:
    """Return the origin of a transaction that is about to commit."""
    identities = engine.locator.identities
    resources = {
        _digest_identity(identities[branch.participant])
        for branch in driver.core.branches
        if branch.id not in driver.remote_branches and branch.participant in identities
    }
    # msgspec does not encode subclasses of `str`.
    return KeyOrigin(str.__str__(engine.names.service), tuple(sorted(resources)))


async def warn_if_foreign(
    engine: TransactionEngine,
    key: str,
    function: str,
    committed: KeyAttempt,
    origin: KeyOrigin | None,
    deadline: float,
) -> None:
    """Warn if the attempt that `committed` the key was another service's. Ignores log errors."""
    if committed.member == engine.member:
        return
    if origin is None:
        with suppress(TransactionError, TimeoutError):
            async with asyncio.timeout_at(min(deadline, engine.loop.time() + MAX_READ_SECONDS)):
                origin = await _read_origin(engine, committed)
    if origin is None or not _is_foreign(engine, origin):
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
        service=origin.service or "(unnamed)",
        key=key,
        transaction=committed.transaction,
    )


def _is_foreign(engine: TransactionEngine, origin: KeyOrigin) -> bool:
    used = set(origin.resources)
    lacking = used.difference(map(_digest_identity, engine.locator.identities.values()))
    has_other_name = origin.service not in ("", engine.names.service)
    return bool(lacking) and (lacking == used or has_other_name)


async def _read_origin(engine: TransactionEngine, committed: KeyAttempt) -> KeyOrigin | None:
    record = (await engine.log.read(committed.transaction)).record
    if record is None:
        return None
    branches = [each for each in record.decision.named if each.xid.member == committed.member]
    locator = engine.locator
    await locator.load_members((branch.participant, committed.member) for branch in branches)
    resources = []
    for branch in branches:
        if resource := locator.find_resource(branch):
            identity = resource.identity
        else:  # only the participant's name is known
            identity = locator.identities.get(branch.participant, branch.participant)
        resources.append(_digest_identity(identity))
    return KeyOrigin(decode_description(record.description).service, tuple(resources))


def _digest_identity(identity: str) -> int:
    return zlib.crc32(identity.encode(errors="replace"))
