"""Local evaluation of a transaction, for stores that only read and write. No I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping

import msgspec

from syncpoint.coordinator.stores.operations import (
    Compare,
    Conditional,
    Delete,
    Deleted,
    Found,
    Get,
    Pair,
    Performed,
    Put,
    Register,
    Relation,
    Reply,
    Target,
    Written,
)

Range = tuple[bytes, bytes]


class Touched(msgspec.Struct):
    """The keys and ranges that a transaction may read or write.

    `locked_ranges` are compared or deleted, and must not change until the transaction commits.
    `range_reads` are only returned to the caller.
    """

    keys: set[bytes] = msgspec.field(default_factory=set)
    written: set[bytes] = msgspec.field(default_factory=set)
    held: set[Range] = msgspec.field(default_factory=set)
    shown: list[Get] = msgspec.field(default_factory=list)
    valued: set[bytes] = msgspec.field(default_factory=set)
    """The `keys` whose values are returned or compared."""

    def needs_value(self, key: bytes) -> bool:
        """Return whether the transaction's outcome or result depends on the value of a key."""
        return key in self.valued or any(
            get.key <= key < get.end and not (get.keys_only or get.count_only) for get in self.shown
        )

    @property
    def writes(self) -> bool:
        return bool(self.written or self.held)


def touched(txn: Conditional) -> Touched:
    """Return the keys and ranges in both branches of a transaction."""
    access = Touched()
    _add(txn, access)
    return access


def _add(txn: Conditional, access: Touched) -> None:
    for compare in txn.compares:
        if compare.end:
            access.held.add((compare.key, compare.end))
        else:
            access.keys.add(compare.key)
            if compare.target is Target.VALUE:
                access.valued.add(compare.key)
    for operation in (*txn.then, *txn.otherwise):
        match operation:
            case Conditional():
                _add(operation, access)
            case Register():
                _add(as_conditional(operation), access)
            case Put():
                access.keys.add(operation.key)
                access.written.add(operation.key)
            case Delete(end=b""):
                access.keys.add(operation.key)
                access.written.add(operation.key)
            case Delete():
                access.held.add((operation.key, operation.end))
            case Get(end=b"", count_only=False):
                access.keys.add(operation.key)
                if not operation.keys_only:
                    access.valued.add(operation.key)
            case Get():
                access.shown.append(operation)


def deleted(txn: Conditional) -> dict[bytes, bytes]:
    """Return the keys and expected values of a transaction that consists of conditional deletes.

    Each must delete its key if it has the expected value, and read it otherwise. Such a transaction
    is idempotent. For any other transaction the result is empty.
    """
    deletions: dict[bytes, bytes] = {}
    for operation in txn.then:
        match operation:
            case Conditional(
                (Compare(key, Target.VALUE, Relation.EQUAL, bytes(value), b""),),
                (Delete(deleted_key, b""),),
                (Get(),),
            ) if key == deleted_key and txn.compares:
                deletions[key] = value
            case _:
                return {}
    return deletions


def as_conditional(put: Register) -> Conditional:
    """Return the transaction that is equivalent to a `PutIfAbsent`."""
    is_absent = Compare(put.key, Target.CREATED, Relation.EQUAL, 0)
    extra = (Put(put.beside, put.rest),) if put.rest else ()
    return Conditional((is_absent,), (Put(put.key, put.value), *extra))


class _Side(msgspec.Struct):
    """The branch that a transaction takes, with its nested transactions resolved likewise."""

    succeeded: bool
    operations: list[Put | Get | Delete | _Side]


class Snapshot:
    """An in-memory copy of some keys at one point in time, on which transactions are evaluated.

    `range_results` holds the results of range reads that the store has already evaluated.
    """

    def __init__(self, pairs: Mapping[bytes, Pair], range_results: Mapping[Get, Found]) -> None:
        self.pairs = dict(pairs)
        self.changed: dict[bytes, Pair | None] = {}
        """The keys that transactions have changed; None means deleted."""
        self._shown = range_results
        self._order: list[bytes] | None = None
        """The sorted keys, and possibly deleted ones; None until a range needs them."""

    def perform(self, txn: Conditional, revision: int) -> Performed:
        """Apply a transaction. Comparisons see the state before it; a `Get` sees earlier puts."""
        return msgspec.structs.replace(self._do(self._choose(txn), revision), revision=revision)

    def _choose(self, txn: Conditional) -> _Side:
        succeeded = all(self._holds(compare) for compare in txn.compares)
        operations: list[Put | Get | Delete | _Side] = []
        for operation in txn.then if succeeded else txn.otherwise:
            if isinstance(operation, Register):
                operation = as_conditional(operation)
            inner = self._choose(operation) if isinstance(operation, Conditional) else operation
            operations.append(inner)
        return _Side(succeeded, operations)

    def _do(self, branch: _Side, revision: int) -> Performed:
        results: list[Reply] = []
        for operation in branch.operations:
            match operation:
                case Put(key, value):
                    previous = self.pairs.get(key)
                    created = previous.created if previous else revision
                    self._change(key, Pair(key, value, created, revision, 1))
                    results.append(Written())
                case Delete():
                    deletions = list(self._within(operation.key, operation.end))
                    for pair in deletions:
                        self._change(pair.key, None)
                    results.append(Deleted(len(deletions)))
                case Get():
                    results.append(self._find(operation))
                case _Side():
                    results.append(self._do(operation, revision))
        return Performed(branch.succeeded, tuple(results))

    def _change(self, key: bytes, pair: Pair | None) -> None:
        if pair is None:
            del self.pairs[key]
        else:
            self._order = self._order if key in self.pairs else None
            self.pairs[key] = pair
        self.changed[key] = pair

    def _find(self, get: Get) -> Found:
        if get in self._shown:
            return self._shown[get]
        pairs = list(self._within(get.key, get.end))
        count = len(pairs)
        if get.count_only:
            return Found((), count, False)
        del pairs[get.limit or count :]
        if get.keys_only:
            pairs = [msgspec.structs.replace(pair, value=b"") for pair in pairs]
        return Found(tuple(pairs), count, len(pairs) < count)

    def _within(self, key: bytes, end: bytes) -> Iterator[Pair]:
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
            pairs = self._within(compare.key, compare.end)
            return all(_is_so(compare, pair) for pair in pairs)
        return _is_so(compare, self.pairs.get(compare.key))


def _is_so(compare: Compare, pair: Pair | None) -> bool:
    actual: int | bytes
    if compare.target is Target.VALUE:
        if pair is None:
            return False
        actual = pair.value
    elif pair is None:
        actual = 0
    else:
        actual = pair.created if compare.target is Target.CREATED else pair.modified
    expected: object = compare.value
    match compare.relation:
        case Relation.EQUAL:
            return actual == expected
        case Relation.NOT_EQUAL:
            return actual != expected
        case Relation.GREATER:
            return actual > expected  # type: ignore[operator]
        case Relation.LESS:
            return actual < expected  # type: ignore[operator]
