"""Restore the parts of a declared error from their snapshots."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from types import MemberDescriptorType
from typing import Any

import msgspec

from syncpoint.coordinator.runtime.frames import iter_frames

from .class_names import find_class, get_loaded_class, get_short_name
from .driver_errors import get_writable_class
from .snapshots import (
    COLLECTION_TYPES,
    SCALAR_TYPES,
    CallSnapshot,
    ClassSnapshot,
    CollectionSnapshot,
    DictSnapshot,
    EnclosingError,
    EnumSnapshot,
    ErrorSnapshot,
    ObjectSnapshot,
    ScalarSnapshot,
    Snapshot,
    StringSnapshot,
    TextSnapshot,
)
from .unrecorded import UnrecordedValue, UseReporter, create_placeholder_class


class ErrorPartReader(msgspec.Struct, frozen=True):
    """Restores snapshots. A value that cannot be restored becomes an `UnrecordedValue`.

    Attributes:
        report: Receives the uses of such values.
        annotated: Classes that take the place of recorded ones with the same short name, as in
            another service.
        errors: The exceptions that enclose the value, outermost first; None for one that does not
            exist yet.
        is_printable: The value is printed by built-in code, as an exception's arguments are.
    """

    report: UseReporter | None
    annotated: Sequence[type] = ()
    errors: tuple[BaseException | None, ...] = ()
    is_printable: bool = False

    def read(self, snapshot: Snapshot, path: str) -> Any:
        """Return the value of a snapshot. `path` is the expression that leads to it."""
        if isinstance(snapshot, TextSnapshot):
            text = snapshot.text
        else:
            with suppress(Exception):  # a class is missing, or its code raises
                return self._read(snapshot, path)
            text = f"<{path}>"
        if isinstance(snapshot, EnumSnapshot | ClassSnapshot) and self.report is not None:
            # These are compared with `is`, which a placeholder cannot detect.
            member = f".{snapshot.member}" if isinstance(snapshot, EnumSnapshot) else ""
            self.report(
                f"{path} is {snapshot.cls}{member}, which is missing or ambiguous in this process. "
                "Define it at the top level of that module, or import it there, in every worker"
            )
        return create_placeholder_class(path)(
            text, path, self.report, is_printable=self.is_printable, stored=snapshot
        )

    def build_error[E: BaseException](
        self,
        cls: type[E],
        read_args: Callable[[ErrorPartReader], list[Any]],
        read_attributes: Callable[[ErrorPartReader], dict[str, Any]],
        *,
        is_earlier: bool = False,
    ) -> E:
        """Create an exception without `__init__`, which may take other arguments than `args`.

        With `is_earlier`, fail where the earlier release that recorded it did.
        """
        cls = cls if is_earlier else get_writable_class(cls)
        args = read_args(ErrorPartReader(self.report, self.annotated, (*self.errors, None), True))
        try:
            error = cls.__new__(cls, *args)
        except TypeError:
            if is_earlier:
                raise
            error = Exception.__new__(cls)
        reader = ErrorPartReader(self.report, self.annotated, (*self.errors, error))
        for name, value in {"args": tuple(args), **read_attributes(reader)}.items():
            member = getattr(cls, name, None)
            if isinstance(member, property) and member.fset is None:
                continue  # the class that recorded it stored what this one computes
            if (
                isinstance(member, MemberDescriptorType)
                and member.__objclass__ is BaseExceptionGroup
            ):
                continue  # read-only, and set by `__new__`
            object.__setattr__(error, name, value)  # also works for a frozen dataclass
        return error

    def _read(self, snapshot: Snapshot, path: str) -> Any:
        match snapshot:
            case ScalarSnapshot(kind, value):
                return msgspec.convert(value, SCALAR_TYPES[kind])
            case CollectionSnapshot(kind, items):
                # A placeholder cannot be hashed, and trying it must not count as a use.
                reader = ErrorPartReader(None, self.annotated) if kind.endswith("set") else self
                return COLLECTION_TYPES[kind](reader._read_items(items, path))
            case DictSnapshot(pairs):
                keys = [ErrorPartReader(None, self.annotated).read(key, path) for key, _ in pairs]
                return {
                    key: self.read(item, f"{path}[{key!r}]")
                    for key, (_, item) in zip(keys, pairs, strict=True)
                }
            case EnumSnapshot(name, member):
                enum = self._find_class(name, Enum)
                return enum[member] if isinstance(member, str) else enum(member)
            case ClassSnapshot(name):
                return get_loaded_class(name) or self._find_class(name, object)
            case StringSnapshot(name, value, attributes):
                return self._read_string(name, value, attributes, path)
            case ErrorSnapshot(name, args, attributes):
                return self.build_error(
                    self._find_class(name, BaseException),
                    lambda reader: reader._read_items(args, f"{path}.args"),
                    lambda reader: reader._read_attributes(attributes, path),
                )
            case EnclosingError(level):
                if (error := self.errors[-1 - level]) is None:
                    raise LookupError(path)
                return error
            case CallSnapshot():
                return lambda: self._repeat_call(snapshot, f"{path}()")
            case ObjectSnapshot():
                cls = RecordedObject if snapshot.items is None else RecordedMapping
                return cls(snapshot, path, self)
        return snapshot

    def _read_items(self, items: list[Snapshot], path: str) -> list[Any]:
        return [self.read(item, f"{path}[{index}]") for index, item in enumerate(items)]

    def _read_attributes(self, attributes: dict[str, Snapshot], path: str) -> dict[str, Any]:
        return {name: self.read(value, f"{path}.{name}") for name, value in attributes.items()}

    def _read_string(
        self, name: str, value: str, attributes: dict[str, Snapshot], path: str
    ) -> str:
        try:
            string = str.__new__(self._find_class(name, str), value)
        except LookupError, TypeError:  # the class is missing, or is written in C
            if attributes:
                raise
            return value
        for attribute, item in self._read_attributes(attributes, path).items():
            object.__setattr__(string, attribute, item)
        return string

    def _repeat_call(self, call: CallSnapshot, path: str) -> Any:
        outcome = self.read(call.outcome, path)
        if call.raises and isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _find_class[T](self, name: str, base: type[T]) -> type[T]:
        short_name = get_short_name(name)
        similar = [c for c in self.annotated if c.__name__ == short_name and issubclass(c, base)]
        found = similar[0] if len(similar) == 1 else find_class(name, [base])
        if found is None:
            raise LookupError(name)
        return found


class RecordedObject(UnrecordedValue):
    """An object of which some attributes were recorded. Any other use is rejected."""

    def __init__(self, snapshot: ObjectSnapshot, path: str, reader: ErrorPartReader) -> None:
        text = snapshot.text
        super().__init__(
            text if isinstance(text, str) else text.text,
            path,
            reader.report,
            is_printable=reader.is_printable or isinstance(text, str),
            stored=snapshot,
        )
        self._snapshot = snapshot
        for name, value in snapshot.attributes.items():
            vars(self)[name] = reader.read(value, f"{path}.{name}")

    def __getattr__(self, name: str) -> Any:
        if name in self._snapshot.absent:
            raise AttributeError(f"{self._path} has no attribute {name!r}")
        return super().__getattr__(name)

    def __bool__(self) -> bool:
        return self._snapshot.is_true

    def __format__(self, spec: str) -> str:
        text = self._snapshot.text
        return text if isinstance(text, str) and not spec else super().__format__(spec)

    def _get_class(self) -> type:
        # Syncpoint asks when the object is passed to a step, which needs all of it.
        callers = (frame.f_globals.get("__name__", "") for frame in iter_frames())
        own = (__name__, UnrecordedValue.__module__)
        if next(name for name in callers if name not in own).startswith("syncpoint."):
            return super()._get_class()
        return get_loaded_class(self._snapshot.cls) or super()._get_class()


class RecordedMapping(RecordedObject):
    """A recorded mapping that is not a plain dictionary, such as the headers of a response."""

    def __init__(self, snapshot: ObjectSnapshot, path: str, reader: ErrorPartReader) -> None:
        super().__init__(snapshot, path, reader)
        self._items: dict[Any, Any] = reader.read(snapshot.items, path)

    def __getitem__(self, key: object) -> Any:
        if self._snapshot.ignores_case and isinstance(key, str):
            key = next((name for name in self._items if name.lower() == key.lower()), key)
        return self._items[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    __contains__ = Mapping.__contains__
    get = Mapping.get
    keys = Mapping.keys
    values = Mapping.values
    items = Mapping.items
