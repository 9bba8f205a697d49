"""Named compare-and-set registers for text, in every kind of decision log.

Processes use registers to share state that belongs to no transaction, such as saga schedules and
the daemons' audit records.

A register is stored as a permanent `KeyAttempt`, the entry that normally names the transaction
working on an idempotency key. Its `member` field holds the text. Every release keeps and copies
those entries, and reads only the key spaces that it knows, so older processes can share the log. A
register cannot be deleted, so its users must bound the number of names.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec

from ..model import Claim, HeldLock, MemberId, TransactionId
from . import get_log_file, open_log
from .base import PERMANENT_TIMEOUT_MS, KeyAttempt, Log
from .kv.log import KeyValueLog

_PAGE_SIZE = 500


class RegisterValue(msgspec.Struct, frozen=True):
    """The content of a register. `version` is different after every write."""

    version: TransactionId
    text: str


class RegisterVersion(HeldLock, frozen=True, gc=False):
    """A condition for `Proposal.locks`: the register `name` still has the version `ticket`."""

    space: str

    @property
    def claim(self) -> Claim:
        """The log key of the register."""
        return Claim(self.space, self.name)


class RegisterSpace:
    """The registers of one key space. Every method can raise `LogUnavailable`."""

    def __init__(self, log: Log, space: str) -> None:
        self._log = log
        self._space = space

    async def read(self, name: str) -> RegisterValue | None:
        """Return a register's value, or None if it was never written."""
        attempt = (await self._log.read_key(Claim(self._space, name))).attempt
        return None if attempt is None else _to_value(attempt)

    async def read_all(self) -> dict[str, RegisterValue]:
        """Return all registers by name. The result is not one snapshot."""
        values: dict[str, RegisterValue] = {}
        after = ""
        while page := await self._log.attempts(self._space, after, _PAGE_SIZE):
            values |= {name: _to_value(attempt) for name, attempt in page.items()}
            if len(page) < _PAGE_SIZE:
                break
            after = max(page)
        return values

    async def compare_and_set(
        self, name: str, text: str, expected: RegisterValue | None
    ) -> RegisterValue | None:
        """Durably replace the value `expected`; return the new value, or None after a conflict."""
        attempt = KeyAttempt(_new_version(), PERMANENT_TIMEOUT_MS, MemberId(text))
        previous = None if expected is None else expected.version
        state = await self._log.name_attempt(Claim(self._space, name), attempt, previous)
        return _to_value(attempt) if state.attempt == attempt else None


@asynccontextmanager
async def open_existing_log(url: str) -> AsyncIterator[Log | None]:
    """Open a log for the block, or yield None if it does not exist. No log is created."""
    log, _ = open_log(url)
    file = get_log_file(url)
    if (file is not None and not file.exists()) or (
        isinstance(log, KeyValueLog) and not await log.exists()
    ):
        yield None
        return
    await log.open()
    try:
        yield log
    finally:
        await log.close()


async def read_sealed_register(url: str, space: str, name: str) -> RegisterValue | None:
    """Read a register of a log that has raised `LogSealed`."""
    log, _ = open_log(url)
    assert isinstance(log, KeyValueLog)
    attempt = await log._peek_attempt(Claim(space, name))
    return None if attempt is None else _to_value(attempt)


def _to_value(attempt: KeyAttempt) -> RegisterValue:
    return RegisterValue(attempt.transaction, attempt.member)


def _new_version() -> TransactionId:
    """Return a random id above every horizon, which no release purges by its age."""
    digits = secrets.token_hex(9)
    return TransactionId(f"f0000000-0000-7{digits[:3]}-8{digits[3:6]}-{digits[6:]}")
