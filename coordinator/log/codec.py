"""Binary encoding of decisions and ids, shared by all decision logs.

A record holds a decision and its *attachment*, a small value such as the result of a call. It is
one byte with the format version, followed by a MessagePack array. The log id and the transaction id
follow from the record's key and are not repeated. Ids are stored as raw bytes, which sort in the
same order as their text.

The last element of the array is a checksum of the preceding bytes and the transaction id. Without
it, a flipped bit could name another branch, and the intended one would be rolled back.

Later versions may add fields before the checksum. Decoding ignores unknown fields and a log never
rewrites a record, so those fields are kept. Encoding and decoding failures raise `ValueError` with
the reason.

One such field is the transaction's description: its name, service, key, trace id, saga, step, abort
reason and labels, in about 15 bytes plus their text. Heartbeats carry it too. It does not affect
the outcome.

A record that is corrupt, contradicts itself or has a later format version is *unreadable*.
Proposals, `status` and `abort` for its id raise `LogUnavailable`. Recovery leaves its branches
alone, and purging skips it while the horizon rises past it. While it exists, no participant's name
can move to another database, because the record may name that participant.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import msgspec

from ..model import Branch, BranchId, Decision, LogId, MemberId, TransactionId, Verdict, Xid

FORMAT_VERSION = 1
MAX_RECORD_BYTES = 1024 * 1024

TRANSACTION_BYTES = 16
BRANCH_BYTES = 8


class _EncodedBranch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The fields of a branch other than its ids."""

    participant: str
    token: bytes


class _EncodedRecord(msgspec.Struct, array_like=True, frozen=True):
    """The layout of a record. For speed, `encode` writes plain tuples with the same layout.

    `ids` holds the member id and the branch id of each branch, 16 bytes together, in the order of
    `parts`. The last resource's ids come last. A record may end after `attachment`; its checksum
    is then read as `description`, and nothing is `following`.
    """

    verdict: Verdict
    ids: bytes = b""
    parts: tuple[_EncodedBranch, ...] = ()
    last_resource: _EncodedBranch | None = None
    attachment: bytes = b""
    description: Any = None
    following: Any = None


_VERSION = bytes([FORMAT_VERSION])
_CHECKSUM_BYTES = 4
_NO_CHECKSUM = bytes(_CHECKSUM_BYTES)
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_EncodedRecord)


def encode(
    decision: Decision,
    attachment: bytes,
    *,
    log: LogId,
    transaction: TransactionId,
    description: bytes = b"",
) -> bytes:
    """Encode a decision into at most `MAX_RECORD_BYTES` bytes.

    Raises:
        ValueError: A branch belongs to another log or transaction, an id is not in canonical form,
            or the record is too large.
    """
    last = decision.last_resource
    branches = decision.branches if last is None else (*decision.branches, last)
    ids: list[MemberId | BranchId] = []
    parts = []
    for branch in branches:
        if branch.xid.transaction != transaction or branch.xid.log != log:
            raise ValueError(
                f"branch {branch.xid} cannot be recorded under transaction {transaction} of log "
                f"{log}: it belongs to another one"
            )
        ids += branch.xid.member, branch.xid.branch
        parts.append((branch.participant, branch.token))
    last_part = None if last is None else parts.pop()
    body = (
        decision.verdict,
        pack_branches(ids),
        parts,
        last_part,
        attachment,
        *((description, _NO_CHECKSUM) if description else (_NO_CHECKSUM,)),
    )
    data = (_VERSION + _encoder.encode(body))[:-_CHECKSUM_BYTES]
    data += checksum(data, transaction)
    if len(data) > MAX_RECORD_BYTES:
        raise ValueError(
            f"the record of transaction {transaction} has {len(data)} bytes, more than the "
            f"{MAX_RECORD_BYTES} that a log takes: {len(decision.branches)} branches and an "
            f"attachment of {len(attachment)} bytes; enlist fewer branches or attach less"
        )
    return data


def decode(data: bytes, *, log: LogId, transaction: TransactionId) -> tuple[Decision, bytes]:
    """Decode a record into its decision and attachment.

    Raises `ValueError` if this release cannot read the data.
    """
    return decode_with_description(data, log=log, transaction=transaction)[:2]


def decode_with_description(
    data: bytes, *, log: LogId, transaction: TransactionId
) -> tuple[Decision, bytes, bytes]:
    """Decode a record as `decode` does, and also return its description, which may be empty."""
    body = _decode_body(data, transaction)
    parts = body.parts if body.last_resource is None else (*body.parts, body.last_resource)
    digits = body.ids.hex()
    branches = [
        Branch(
            Xid(
                log,
                MemberId(digits[start : start + 16]),
                transaction,
                BranchId(digits[start + 16 : start + 32]),
            ),
            part.participant,
            part.token,
        )
        for start, part in zip(range(0, len(digits), 32), parts, strict=True)
    ]
    last = None if body.last_resource is None else branches.pop()
    decision = Decision(body.verdict, tuple(branches), last)
    has_description = body.following is not None and isinstance(body.description, bytes)
    return decision, body.attachment, body.description if has_description else b""


def decode_verdict(data: bytes, *, transaction: TransactionId) -> Verdict:
    """Decode only the verdict, which is cheaper than `decode` and raises the same errors."""
    return _decode_body(data, transaction).verdict


def checksum(data: bytes, transaction: TransactionId) -> bytes:
    """Return the checksum that follows `data` in this transaction's record."""
    return zlib.crc32(data, zlib.crc32(transaction.encode())).to_bytes(_CHECKSUM_BYTES, "big")


def _decode_body(data: bytes, transaction: TransactionId) -> _EncodedRecord:
    if data[:1] != _VERSION:
        description = f"format {data[0]}" if data else "no bytes"
        raise ValueError(
            f"the record of transaction {transaction} has {description}, and this version "
            "of Syncpoint "
            f"reads format {FORMAT_VERSION}: it is damaged, or a newer version wrote it"
        )
    try:
        if _has_bad_checksum(data, transaction):
            raise ValueError("checksum mismatch")
        body = _decoder.decode(memoryview(data)[1:])
        count = len(body.parts) + (body.last_resource is not None)
        if len(body.ids) != 2 * BRANCH_BYTES * count:
            raise ValueError(f"{len(body.ids)} bytes of ids for {count} branches")
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ValueError(f"the record of transaction {transaction} is damaged: {error}") from error
    return body


def _has_bad_checksum(data: bytes, transaction: TransactionId) -> bool:
    return data[-_CHECKSUM_BYTES:] != checksum(data[:-_CHECKSUM_BYTES], transaction)


def pack_transaction(transaction: TransactionId) -> bytes:
    """Pack a transaction id into 16 order-preserving bytes. Raises `ValueError` if invalid."""
    try:
        packed = bytes.fromhex(transaction.replace("-", ""))
    except ValueError as error:
        raise ValueError(f"{transaction!r} is not a valid id: {error}") from error
    if len(packed) != TRANSACTION_BYTES:
        raise ValueError(f"{transaction!r} is not a transaction id: it needs 32 digits")
    return packed


def unpack_transaction(packed: bytes) -> TransactionId:
    """Reverse `pack_transaction`."""
    if len(packed) != TRANSACTION_BYTES:
        raise ValueError(f"a transaction id has {TRANSACTION_BYTES} bytes, not {len(packed)}")
    digits = packed.hex()
    return TransactionId(
        f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
    )


def pack_branches(branches: Sequence[BranchId | MemberId]) -> bytes:
    """Pack ids into eight bytes each. Raises `ValueError` if one is not in canonical form."""
    digits = " ".join(branches)
    try:
        packed = bytes.fromhex(digits)
    except ValueError as error:
        raise ValueError(f"{digits!r} is not a valid id: {error}") from error
    if packed.hex(" ", BRANCH_BYTES) != digits:
        raise ValueError(f"{digits!r} are not ids of sixteen lower-case hexadecimal digits")
    return packed


def split_branch_ids(branches: bytes) -> list[bytes]:
    """Split concatenated branch ids into the packed ids."""
    starts = range(0, len(branches), BRANCH_BYTES)
    return [branches[start : start + BRANCH_BYTES] for start in starts]
