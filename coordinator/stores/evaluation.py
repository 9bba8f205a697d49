"""Local evaluation of a transaction, for stores that only read and write. No I/O.

The transaction is a conditional write of a key-value store (see `operations`), not a global one.
The store's client reads the keys that it needs, evaluates it here, and writes the changes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import msgspec

from .operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    KeyValue,
    KVTransaction,
    KVTransactionResult,
    OperationResult,
    Put,
    PutIfAbsent,
    PutResult,
)

KeyRange = tuple[bytes, bytes]


class AccessSet(msgspec.Struct):
    """The keys and ranges that a transaction may read or write.

    `locked_ranges` are compared or deleted, and must not change until the transaction commits.
    `range_reads` are only returned to the caller.
    """

    keys: set[bytes] = msgspec.field(default_factory=set)
    written: set[bytes] = msgspec.field(default_factory=set)
    locked_ranges: set[KeyRange] = msgspec.field(default_factory=set)
    range_reads: list[Get] = msgspec.field(default_factory=list)
    value_keys: set[bytes] = msgspec.field(default_factory=set)
    """The `keys` whose values are returned or compared."""

    def needs_value(self, key: bytes) -> bool:
        """Return whether the transaction's outcome or result depends on the value of a key."""
        return key in self.value_keys or any(
            get.key <= key < get.end and not (get.keys_only or get.count_only)
            for get in self.range_reads
        )

    @property
    def writes(self) -> bool:
        return bool(self.written or self.locked_ranges)


def collect_access_set(txn: KVTransaction) -> AccessSet:
    """Return the keys and ranges in both branches of a transaction."""
    access = AccessSet()
    _add_accesses(txn, access)
    return access


def _add_accesses(txn: KVTransaction, access: AccessSet) -> None:
    for compare in txn.compares:
        if compare.end:
            access.locked_ranges.add((compare.key, compare.end))
        else:
            access.keys.add(compare.key)
            if compare.target is CompareTarget.VALUE:
                access.value_keys.add(compare.key)
    for operation in (*txn.then, *txn.otherwise):
        match operation:
            case KVTransaction():
                _add_accesses(operation, access)
            case PutIfAbsent():
                _add_accesses(expand_put_if_absent(operation), access)
            case Put():
                access.keys.add(operation.key)
                access.written.add(operation.key)
            case Delete(end=b""):
                access.keys.add(operation.key)
                access.written.add(operation.key)
            case Delete():
                access.locked_ranges.add((operation.key, operation.end))
            case Get(end=b"", count_only=False):
                access.keys.add(operation.key)
                if not operation.keys_only:
                    access.value_keys.add(operation.key)
            case Get():
                access.range_reads.append(operation)


def match_conditional_deletes(txn: KVTransaction) -> dict[bytes, bytes]:
    """Return the keys and expected values of a transaction that consists of conditional deletes.

    Each must delete its key if it has the expected value, and read it otherwise. Such a transaction
    is idempotent. For any other transaction the result is empty.
    """
    deletions: dict[bytes, bytes] = {}
    for operation in txn.then:
        match operation:
            case KVTransaction(
                (Compare(key, CompareTarget.VALUE, CompareOperator.EQUAL, bytes(value), b""),),
                (Delete(deleted_key, b""),),
                (Get(),),
            ) if key == deleted_key and txn.compares:
                deletions[key] = value
            case _:
                return {}
    return deletions


class Inserts(NamedTuple):
    """Nested transactions that require keys to be absent, present or empty, and change keys."""

    absent: list[bytes]
    present: list[bytes]
    """Includes the `deletions`, so that their results are known."""
    empty: list[bytes]
    bounds: list[Compare]
    """The bounds of a value that a lone transaction replaces, such as a lock's ticket."""
    puts: dict[bytes, bytes]
    deletions: list[bytes]
    results: list[KVTransactionResult]
    """The result of each transaction, if all conditions hold."""


def match_inserts(txn: KVTransaction) -> Inserts | None:
    """Return the parts of a transaction that has this form, or None."""
    found = Inserts([], [], [], [], {}, [], [])
    for nested in txn.then:
        if not isinstance(nested, KVTransaction) or not nested.then:
            return None
        for compare in nested.compares:
            match compare:
                case Compare(key, CompareTarget.CREATED, CompareOperator.EQUAL, 0, b""):
                    found.absent.append(key)
                case Compare(key, CompareTarget.CREATED, CompareOperator.GREATER, 0, b""):
                    found.present.append(key)
                case Compare(key, CompareTarget.VALUE, CompareOperator.EQUAL, b"", b""):
                    found.empty.append(key)
                case Compare(
                    _, CompareTarget.VALUE, CompareOperator.GREATER | CompareOperator.LESS, _, b""
                ):
                    found.bounds.append(compare)
                case _:
                    return None
        results: list[OperationResult] = []
        for operation in nested.then:
            match operation:
                case Put(key, value, 0) if key not in found.deletions:
                    found.puts[key] = value
                    results.append(PutResult())
                case Delete(key, b"") if key not in found.puts:
                    results.append(DeleteResult(int(key not in found.deletions)))
                    found.deletions.append(key)
                    found.present.append(key)
                case _:
                    return None
        found.results.append(KVTransactionResult(True, tuple(results)))
    # Each number of bounds would need its own prepared statement.
    if any(len(txn.then) > 1 or bound.key not in found.puts for bound in found.bounds):
        return None
    return found if found.absent and found.puts and txn.compares else None


def expand_put_if_absent(put: PutIfAbsent) -> KVTransaction:
    """Return the transaction that is equivalent to a `PutIfAbsent`."""
    is_absent = Compare(put.key, CompareTarget.CREATED, CompareOperator.EQUAL, 0)
    extra = (Put(put.extra_key, put.extra_value),) if put.extra_value else ()
    return KVTransaction((is_absent,), (Put(put.key, put.value), *extra))


class _ChosenBranch(msgspec.Struct):
    """The branch that a transaction takes, with its nested transactions resolved likewise."""

    succeeded: bool
    operations: list[Put | Get | Delete | _ChosenBranch]


class KVSnapshot:
    """An in-memory copy of some keys at one point in time, on which transactions are evaluated.

    `range_results` holds the results of range reads that the store has already evaluated.
    """

    def __init__(
        self, pairs: Mapping[bytes, KeyValue], range_results: Mapping[Get, GetResult]
    ) -> None:
        self.pairs = dict(pairs)
        self.changed: dict[bytes, KeyValue | None] = {}
        """The keys that transactions have changed; None means deleted."""
        self._range_results = range_results
        self._order: list[bytes] | None = None
        """The sorted keys, and possibly deleted ones; None until a range needs them."""

    def perform(self, txn: KVTransaction, revision: int) -> KVTransactionResult:
        """Apply a transaction. Comparisons see the state before it; a `Get` sees earlier puts."""
        return msgspec.structs.replace(
            self._apply(self._choose_branch(txn), revision), revision=revision
        )

    def _choose_branch(self, txn: KVTransaction) -> _ChosenBranch:
        succeeded = all(self._holds(compare) for compare in txn.compares)
        operations: list[Put | Get | Delete | _ChosenBranch] = []
        for operation in txn.then if succeeded else txn.otherwise:
            if isinstance(operation, PutIfAbsent):
                operation = expand_put_if_absent(operation)
            inner = (
                self._choose_branch(operation)
                if isinstance(operation, KVTransaction)
                else operation
            )
            operations.append(inner)
        return _ChosenBranch(succeeded, operations)

    def _apply(self, branch: _ChosenBranch, revision: int) -> KVTransactionResult:
        results: list[OperationResult] = []
        for operation in branch.operations:
            match operation:
                case Put(key, value):
                    previous = self.pairs.get(key)
                    created = previous.created if previous else revision
                    self._set(key, KeyValue(key, value, created, revision, 1))
                    results.append(PutResult())
                case Delete():
                    deletions = list(self._iter_range(operation.key, operation.end))
                    for pair in deletions:
                        self._set(pair.key, None)
                    results.append(DeleteResult(len(deletions)))
                case Get():
                    results.append(self._get(operation))
                case _ChosenBranch():
                    results.append(self._apply(operation, revision))
        return KVTransactionResult(branch.succeeded, tuple(results))

    def _set(self, key: bytes, pair: KeyValue | None) -> None:
        if pair is None:
            del self.pairs[key]
        else:
            self._order = self._order if key in self.pairs else None
            self.pairs[key] = pair
        self.changed[key] = pair

    def _get(self, get: Get) -> GetResult:
        if get in self._range_results:
            return self._range_results[get]
        pairs = list(self._iter_range(get.key, get.end))
        count = len(pairs)
        if get.count_only:
            return GetResult((), count, False)
        del pairs[get.limit or count :]
        if get.keys_only:
            pairs = [msgspec.structs.replace(pair, value=b"") for pair in pairs]
        return GetResult(tuple(pairs), count, len(pairs) < count)

    def _iter_range(self, key: bytes, end: bytes) -> Iterator[KeyValue]:
        if not end:
            if key in self.pairs:
                yield self.pairs[key]
            return
        if self._order is None:
            self._order = sorted(self.pairs)
        for candidate in self._order[bisect_left(self._order, key) : bisect_left(self._order, end)]:
            if candidate in self.pairs:
                yield self.pairs[candidate]

    def _holds(self, compare: Compare) -> bool:
        if compare.end:
            pairs = self._iter_range(compare.key, compare.end)
            return all(_evaluate_compare(compare, pair) for pair in pairs)
        return _evaluate_compare(compare, self.pairs.get(compare.key))


def _evaluate_compare(compare: Compare, pair: KeyValue | None) -> bool:
    actual: int | bytes
    if compare.target is CompareTarget.VALUE:
        if pair is None:
            return False
        actual = pair.value
    elif pair is None:
        actual = 0
    else:
        actual = pair.created if compare.target is CompareTarget.CREATED else pair.modified
    expected: object = compare.value
    match compare.relation:
        case CompareOperator.EQUAL:
            return actual == expected
        case CompareOperator.NOT_EQUAL:
            return actual != expected
        case CompareOperator.GREATER:
            return actual > expected  # type: ignore[operator]
        case CompareOperator.LESS:
            return actual < expected  # type: ignore[operator]
