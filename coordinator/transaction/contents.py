"""`CommitContents`: what the decision log stores or checks together with a transaction's commit."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ..engine.driver import TransactionDriver
from ..engine.engine import TransactionEngine
from ..errors import PayloadCodecError, TransactionAborted, TransactionError
from ..locks.commit import CommitLocks, Doom
from ..locks.lock import LockHandle
from ..model import CarriedEntry, Phase, SagaStart, TransactionId
from .fingerprint_codec import BLOCK_FINGERPRINT, CallFingerprint, encode_fingerprint
from .key_origin import RELAY_KEY_PREFIX, build_origin


class CommitContents:
    """The result, the call's fingerprint, the saga starts and the locks of one commit."""

    attachment = b""
    fingerprint: CallFingerprint | None = None
    """Identifies the call made under an idempotency key; see `fingerprint_codec`."""
    locks: CommitLocks | None = None
    fencing_locks: Sequence[LockHandle] = ()
    """The result of `CommitLocks.list_fencing`, which participants read for every branch."""

    def __init__(self, engine: TransactionEngine, driver: TransactionDriver) -> None:
        self._engine = engine
        self._driver = driver
        self.sagas: dict[str, SagaStart] = {}

    @property
    def needs_record(self) -> bool:
        """True if the commit needs a record in the log, to store or to check any of this."""
        compares_locks = self.locks is not None and not self.locks.is_fenced_locally()
        return compares_locks or bool(self.attachment or self.fingerprint or self.sagas)

    def attach(self, attachment: bytes) -> None:
        """Record data with the commit, for as long as the key is kept. Replaces earlier data."""
        self.attachment = attachment

    def encode_attachment(self, doom: Doom) -> bytes:
        """Return the bytes to record with the commit, or call `doom` if the payload codec fails."""
        suffix = self._encode_fingerprint()
        if self.fingerprint is BLOCK_FINGERPRINT and not self.attachment:
            return suffix  # it has no user data, so a repeat needs no codec
        try:
            return self._engine.payloads.encode(self.attachment + suffix)
        except PayloadCodecError as error:
            doom(TransactionAborted(str(error), retryable=True))
            return b""

    def _encode_fingerprint(self) -> bytes:
        driver = self._driver
        if self.fingerprint is None or driver.description.key.startswith(RELAY_KEY_PREFIX):
            return b""
        local = (each for each in driver.core.branches if each.id not in driver.remote_branches)
        origin = build_origin(self._engine, (branch.participant for branch in local))
        return encode_fingerprint(self.fingerprint, origin)

    def carry(self, entry: CarriedEntry) -> None:
        """Commit if and only if this entry is written too. The transaction must have a claim."""
        self._driver.entry = entry

    def start_saga(self, start: SagaStart) -> SagaStart:
        """Start a saga if and only if the transaction commits.

        If the saga id is taken elsewhere before the commit, the transaction aborts and is
        retryable. Returns the first start record with that id in this transaction, and raises
        `TransactionError` if the commit has already started.
        """
        core = self._driver.core
        if core.phase is not Phase.ACTIVE:
            raise TransactionError(f"transaction {core.id} is over: it can start no saga")
        return self.sagas.setdefault(start.saga, start)

    def replace_start(self, start: SagaStart) -> None:
        """Like `start_saga`, but replace an earlier start record with the same id."""
        self.start_saga(start)
        self.sagas[start.saga] = start

    def name_in_starts(self, name_commit: Callable[[SagaStart, TransactionId], SagaStart]) -> None:
        """Set the function that makes a saga wait for this transaction's prepared branches."""
        self._driver.name_commit = name_commit

    def depend_on_lock(self, lock: LockHandle, compared_by: str = "") -> None:
        """Make the commit depend on a held lock, whose token `compared_by` checks, if given."""
        if self.locks is None:
            self.locks = CommitLocks(self._engine, self._driver)
        self.locks.add(lock, compared_by)
        self.fencing_locks = self.locks.list_fencing()
