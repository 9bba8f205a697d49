"""The signed messages about a transaction that services exchange, and the fencing header.

A message is text for a header or a body: `v1.KIND.PAYLOAD.SIGNATURE`. The payload is JSON and the
signature is an HMAC-SHA256 (RFC 2104) of everything before it, both in base64url (RFC 4648, section
5). A message of one kind thus cannot be used as another, and a forged payload is never parsed.

The key is the cluster's secret. It is in the configuration, because in the log it would be copied
with every backup.
"""

from __future__ import annotations

import hashlib
import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Iterator, Sequence
from urllib.parse import quote, unquote

import msgspec

from syncpoint.coordinator.description import CycleMember
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.locks.lock import current_locks
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.model import (
    LOCKS,
    Branch,
    BranchId,
    BranchOutcome,
    Claim,
    HeldLock,
    LogId,
    TransactionId,
    Xid,
    id_time_ms,
)

VERSION = "v1"
MIN_SECRET_LENGTH = 16

CALL_HEADER = "Syncpoint-Transaction"
VOTES_HEADER = "Syncpoint-Votes"
REFUSED_HEADER = "Syncpoint-Refused"
SECOND_PHASE_PATH = "/.syncpoint"


PROBE = "does it arrive?"
"""Header value in second-phase requests and responses, to detect proxies that drop the headers."""


class InvalidMessage(Exception):
    """Received text is not a valid message of this cluster. Always handled within this package."""


class InvalidSignature(InvalidMessage):
    """The message was not signed with any of this service's secrets."""


class CallMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """Asks a service to join a transaction.

    `call` is a random id for this request. The service limits its lock waits to a fraction of
    `seconds`, which is normally the time until the deadline. A step may wait for a lock during its
    whole timeout, so its `seconds` count to `max_timeout`, and its deadline is `shortened_by`
    earlier.
    """

    log: LogId
    transaction: TransactionId
    call: str
    seconds: float
    shortened_by: float = 0.0
    forwarded: bool = False
    """True in the copy that a called application sees."""
    follows_call: bool = False
    """See `CallTables.follows_call`. Release 0.9.0 ignores this field."""
    seconds_after: float = 0.0
    """The part of `seconds` that the caller needs after the response. Release 0.9.0 ignores it."""


class WireBranch(msgspec.Struct, frozen=True, array_like=True):
    """A prepared branch, encoded compactly because header size is limited."""

    gid: str
    participant: str
    token: bytes = b""

    @classmethod
    def from_branch(cls, branch: Branch) -> WireBranch:
        return cls(str(branch.xid), branch.participant, branch.token)

    @property
    def branch(self) -> Branch:
        """The decoded branch. Raises `InvalidMessage` if `gid` is not an Xid."""
        xid = Xid.parse(self.gid)
        if xid is None:
            raise InvalidMessage(f"{self.gid!r} is not a branch id")
        return Branch(xid, self.participant, self.token)


class VotesMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service's votes for one call: its prepared branches, or in `refusal` why it votes no."""

    call: str
    branches: tuple[WireBranch, ...] = ()
    refusal: str = ""
    retryable: bool = False
    outside: bool = False
    """True if a downstream call may have committed regardless of the transaction's outcome."""
    cycle: tuple[CycleMember, ...] | None = None
    """The deadlock that the refusal has ended, if any. Empty if it is too long for a header."""
    unclaimed: tuple[BranchId, ...] = ()
    """If the transaction blocked itself: see `CalleeTransaction.find_unclaimed_branches`."""
    last: tuple[BranchId, ...] = ()
    """The branches to commit after the others."""
    status: int = 0
    """The endpoint's status, if `CallHandler.choose_status` replaces it with 500."""
    reads: dict[str, list[str]] = {}
    writes: dict[str, list[str]] = {}
    """The call's tables; see `stale_reads`. Release 0.9.0 neither sends nor compares them."""
    hidden_reads: dict[str, list[str]] = {}
    """With a refusal: see `CallTables.hidden_reads`. Release 0.9.0 ignores it."""
    unchanged: bool = False
    """True if the branches have no writes, at most row locks, so no savepoint must undo them."""
    retry_after: float | None = None
    """Set if the refusal is for overload. Release 0.9.0 ignores it, and sees only `retryable`."""
    timed_out: bool = False
    """With `retry_after`: see `Overloaded`."""


class SecondPhaseRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """Tells a service to commit or roll back its branches. Sent only once that is certain.

    `given_up` lists the abandoned calls, whose responses were lost or late; their work is rolled
    back. They are listed by id so that a delayed request cannot affect later calls.
    """

    log: LogId
    transaction: TransactionId
    commit: tuple[WireBranch, ...] = ()
    rollback: tuple[WireBranch, ...] = ()
    given_up: tuple[str, ...] = ()


class SecondPhaseResponse(msgspec.Struct, frozen=True):
    """The outcome of each branch in a `SecondPhaseRequest`.

    Attributes:
        left: Why any branch is missing from `endings`. Its outcome is unknown.
        known: The abandoned calls that this process received as part of the transaction.
        carried: Whether the request's `CALL_HEADER` arrived.
    """

    transaction: TransactionId
    endings: dict[BranchId, BranchOutcome]
    left: str = ""
    known: tuple[str, ...] = ()
    carried: bool = False


_WIRE_KINDS: dict[type, str] = {
    CallMessage: "Call",
    VotesMessage: "Answer",
    SecondPhaseRequest: "SecondPhase",
    SecondPhaseResponse: "Ended",
}
"""The KIND of each message type. These strings are part of the protocol and must not change."""


class MessageSigner:
    """Signs messages with the first of the services' secrets, and verifies them with any."""

    def __init__(self, secret: str | Sequence[str]) -> None:
        if isinstance(secret, str | bytes | bytearray) or not isinstance(secret, Sequence):
            self._keys = [_derive_key(secret, "the secret of the services")]
        elif secret:
            self._keys = list(_derive_keys(secret))
        else:
            raise ConfigurationError(
                "the list of the services' secrets is empty: give at least the one to sign with"
            )

    def sign(
        self, message: CallMessage | VotesMessage | SecondPhaseRequest | SecondPhaseResponse
    ) -> str:
        payload = urlsafe_b64encode(msgspec.json.encode(message)).decode().rstrip("=")
        text = f"{VERSION}.{_WIRE_KINDS[type(message)]}.{payload}"
        return f"{text}.{_compute_signature(self._keys[0], text)}"

    def verify[Message: (CallMessage, VotesMessage, SecondPhaseRequest, SecondPhaseResponse)](
        self, text: str, kind: type[Message]
    ) -> Message:
        """Verify and decode a message of type `kind`. Raises `InvalidMessage` with the reason."""
        parts = text.split(".")
        if len(parts) != 4 or not text.isascii():
            raise InvalidMessage("it is malformed: expected VERSION.KIND.PAYLOAD.SIGNATURE")
        version, name, payload, signature = parts
        if version != VERSION:
            raise InvalidMessage(
                f"it has version {version[:20]!r} and this service reads {VERSION}: upgrade the "
                "older of the two"
            )
        signed = text.rpartition(".")[0]
        accepted = (_compute_signature(key, signed) for key in self._keys)
        if not any(hmac.compare_digest(signature, expected) for expected in accepted):
            raise InvalidSignature(
                "its signature is wrong: it is forged, or the two services have different secrets"
                " (each must accept the other's first one)"
            )
        if name != _WIRE_KINDS[kind]:
            raise InvalidMessage(f"it is a message of kind {name}, not {_WIRE_KINDS[kind]}")
        try:
            decoded = urlsafe_b64decode(payload + "=" * (-len(payload) % 4))
            return msgspec.json.decode(decoded, type=kind)
        except (ValueError, msgspec.MsgspecError) as error:
            raise InvalidMessage(f"its payload cannot be read: {error}") from error


def _derive_keys(secrets: Sequence[str]) -> Iterator[bytes]:
    """Validate a list of secrets, and yield the accepted keys, beginning with the signing key."""
    for number, secret in enumerate(secrets, 1):
        subject = f"entry {number} of the services' secrets"
        if secret in (None, ""):
            raise ConfigurationError(f"{subject} is empty: set its variable, or remove the entry")
        yield _derive_key(secret, subject)
        # Splitting "new, old" leaves a space. But whitespace may also be part of a secret in use.
        if MIN_SECRET_LENGTH <= len(secret.strip()) < len(secret):
            yield _derive_key(secret.strip(), subject)


def _derive_key(secret: object, subject: str) -> bytes:
    """Validate one secret, which errors call `subject`, and return its key."""
    if not isinstance(secret, str):
        raise ConfigurationError(
            f"{subject} is of type {type(secret).__name__}: it must be a str, alone or in a list"
        )
    if len(secret) < MIN_SECRET_LENGTH:
        raise ConfigurationError(
            f"{subject} has {len(secret)} characters: give all services "
            f"the same one of at least {MIN_SECRET_LENGTH}, for instance from "
            "`python -c 'import secrets; print(secrets.token_hex())'`"
        )
    return hashlib.sha256(secret.encode()).digest()


def _compute_signature(key: bytes, text: str) -> str:
    digest = hmac.digest(key, text.encode(), "sha256")
    return urlsafe_b64encode(digest).decode().rstrip("=")


# The fencing header, which is not signed.

FENCE_HEADER = "Syncpoint-Fence"


class FencingClaim(msgspec.Struct, frozen=True):
    """A lock that the caller claims to hold, with its fencing token."""

    name: str
    token: int
    log: LogId


def fence_headers() -> dict[str, str]:
    """Return the fencing header for the locks held in the current context.

    Raises `LockLost` if one of them is known to be lost.

    With it, a called service can reject a stale lock holder:

        Syncpoint-Fence: stock/17 1798098000382 0f3a5c7e91b2d468

    Lock names are percent-encoded (RFC 3986), and locks are separated by commas. The last field is
    the id of the decision log that issued the token, since tokens of different logs are not
    comparable.
    """
    parts = [
        part for lock in current_locks() for part in _format_locks(lock._held_locks, lock._log_id)
    ]
    return {FENCE_HEADER: ", ".join(parts)} if parts else {}


def _format_locks(held: Iterable[HeldLock], log: LogId) -> Iterator[str]:
    for lock in held:
        yield f"{quote(lock.name, safe='/')} {lock.token} {log}"


def parse_fences(header: str) -> list[FencingClaim]:
    """Parse the fencing header. Raises `ValueError` if it is malformed."""
    fences = []
    for part in header.split(","):
        name, token, *log = part.split()
        fences.append(FencingClaim(unquote(name), int(token), LogId(log[0] if log else "")))
    return fences


async def find_lost_lock(log: Log, log_id: LogId, fences: Iterable[FencingClaim]) -> str:
    """Return the name of the first lock that the caller has lost, or "". Ignores other logs."""
    for fence in fences:
        if fence.log == log_id:
            attempt = (await log.read_key(Claim(LOCKS, fence.name))).attempt
            if attempt is None or id_time_ms(attempt.transaction) != fence.token:
                return fence.name
    return ""
