"""Rebuild a value from exact JSON (see `stored`). No validator or constructor of a record runs."""

from __future__ import annotations

from collections import defaultdict, deque
from enum import Enum
from typing import Any

from . import imports, objects, records, scalars, stored
from .classes import COLLECTIONS, MAPPINGS, find_class
from .errors import CodecError, UnknownClass, UnknownToThisCode
from .hints import TypeHint, describe, field_annotations
from .writer import FACTORY, MAXLEN, SUBCLASSED_SCALARS, UNDECLARED


class ValueReader:
    """Rebuilds values. With `ignore_unknown`, fields that a class does not define are dropped."""

    def __init__(self, *, ignore_unknown: bool = False) -> None:
        self._ignore_unknown = ignore_unknown
        self._allows_imports = False

    def read(self, node: Any, annotation: Any, path: str = "$") -> Any:
        """Return the value of a JSON node.

        Raises:
            UnknownToThisCode: The node has a field or class that is not defined here.
            CodecError: The node does not fit the annotation.
        """
        if node is None:
            return None
        hint = describe(annotation)
        if isinstance(node, dict) and stored.TYPE in node:
            if node[stored.TYPE] == stored.IMPORT:
                return self._import(node[stored.VALUE], path)
            try:
                cls = find_class(node[stored.TYPE], [member.concrete for member in hint.members])
            except LookupError as error:
                reason = f"this process has not imported the class {error.args[0]}"
                raise UnknownClass(reason, path) from None
            return self._instance(cls, node, hint, path)
        classes = [member.concrete for member in hint.members]
        if hint.is_open or type(node) in classes or (type(node) is int and float in classes):
            classes = [type(node)]
        # There are several classes only if the annotation has become a union since.
        failure = CodecError(f"Expected `null`, got `{type(node).__name__}`", path)
        for cls in classes:
            try:
                return self._instance(cls, _wrap(cls, node), hint, path)
            except CodecError as error:
                failure = failure if isinstance(failure, UnknownToThisCode) else error
        raise failure

    def _import(self, name: str, path: str) -> Any:
        if not self._allows_imports:
            raise CodecError(f"`{name}` is imported only for an ImportString field", path)
        try:
            return imports.resolve(name)
        except (ImportError, AttributeError, ValueError) as error:
            raise UnknownClass(f"this process cannot import {name}", path) from error

    def _instance(self, cls: Any, node: dict[str, Any], hint: TypeHint, path: str) -> Any:
        try:
            return self._build(cls, node, hint, path)
        except CodecError:
            raise
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise CodecError(f"the stored value is not a valid `{cls.__name__}`", path) from error

    def _build(self, cls: Any, node: dict[str, Any], hint: TypeHint, path: str) -> Any:
        if cls in (str, int, bool):
            return _require(node[stored.VALUE], cls)
        if scalars.is_scalar(cls):
            return scalars.read(cls, node)
        if cls in COLLECTIONS:
            items = [
                self.read(item, hint.item(cls, index), f"{path}[{index}]")
                for index, item in enumerate(_require(node[stored.VALUE], list))
            ]
            return deque(items, node.get(MAXLEN)) if cls is deque else cls(items)
        if cls in MAPPINGS:
            return self._mapping(cls, node, hint, path)
        if issubclass(cls, Enum):
            return cls(self.read(node[stored.VALUE], Any, path))
        if records.is_secret(cls):
            inner = next(iter(hint.member(cls).args), Any)
            return cls(self.read(node[stored.SECRET], inner, path))
        if records.field_names(cls) is not None:
            return self._record(cls, node, hint, path)
        for base in SUBCLASSED_SCALARS:
            if issubclass(cls, base):
                value = base.__new__(cls, self.read(node[stored.VALUE], base, path))
                for name, item in self._state(node, path).items():
                    vars(value)[name] = item
                return value
        if records.is_from_pydantic(cls) and cls.__name__ == "NameEmail":
            return cls(node["name"], node["email"])
        if stored.STATE not in node or not objects.compares_by_value(cls):
            raise TypeError(cls)
        builtin = objects.builtin_base(cls)
        content = None if builtin is None else self._build(builtin, node, hint, path)
        return objects.build(cls, content, self._state(node, path))

    def _mapping(self, cls: Any, node: dict[str, Any], hint: TypeHint, path: str) -> Any:
        mapping = defaultdict(find_class(node[FACTORY])) if FACTORY in node else cls()
        key_annotation = hint.key(cls)
        for key_node, item in node[stored.PAIRS]:
            key = self.read(key_node, key_annotation, f"{path}[key]")
            mapping[key] = self.read(item, hint.entry(cls, key), f"{path}[{key!r:.40}]")
        undeclared = set(self.read(node.get(UNDECLARED, []), Any, path))
        unknown = [key for key in hint.undeclared_keys(mapping) if key not in undeclared]
        if unknown and not self._ignore_unknown:
            raise UnknownToThisCode(f"the field `{unknown[0]}` is not defined here", path)
        return mapping

    def _record(self, cls: Any, node: dict[str, Any], hint: TypeHint, path: str) -> Any:
        names = records.field_names(cls) or ()
        given = {name: item for name, item in node.items() if not name.startswith("$")}
        if stored.VALUE in node:
            if not records.is_root_model(cls):
                raise TypeError(cls)
            given["root"] = node[stored.VALUE]
        fields = {**given, **node.get(stored.UNSET, {})}
        annotations = field_annotations(hint.member(cls))
        extra = self.read(node.get(stored.EXTRA), dict[str, Any], path)
        private = node.get(stored.PRIVATE, {})
        known = {*names, *getattr(cls, "__private_attributes__", ())}
        for name in (*fields, *private):
            if name not in known and not self._ignore_unknown:
                raise UnknownToThisCode(f"the field `{name}` is not defined here", path)
        values: dict[str, Any] = {}
        for name in names:
            if name in fields:
                values[name] = self._field(cls, name, fields[name], annotations, path)
            elif extra and name in extra:  # an extra has become a field
                values[name] = given[name] = extra.pop(name)
            else:
                values[name] = records.default_value(cls, name, values)
            if values[name] is records.MISSING:
                raise CodecError(f"Object missing required field `{name}`", path)
        instance = records.build(cls, {**values, **self._state(node, path)})
        if records.is_model(cls):
            attributes = {
                name: self.read(item, annotations.get(name, Any), f"{path}.{name}")
                for name, item in private.items()
                if name in known
            }
            fields_set = {*(given.keys() & values.keys()), *(extra or ())}
            records.restore_model_state(instance, fields_set, extra, attributes)
        return instance

    def _field(self, cls: Any, name: str, node: Any, annotations: dict[str, Any], path: str) -> Any:
        allowed_outside = self._allows_imports
        self._allows_imports = name in imports.import_fields(cls)
        try:
            return self.read(node, annotations.get(name, Any), f"{path}.{name}")
        finally:
            self._allows_imports = allowed_outside

    def _state(self, node: dict[str, Any], path: str) -> dict[str, Any]:
        state = node.get(stored.STATE, {})
        return {name: self.read(item, Any, f"{path}.{name}") for name, item in state.items()}


def _wrap(cls: type, node: Any) -> dict[str, Any]:
    """Give a node without a type tag the keys that it would have with one."""
    if not isinstance(node, dict):
        return {stored.VALUE: node}
    return {stored.PAIRS: node.items()} if cls in MAPPINGS else node


def _require(content: object, cls: type) -> Any:
    if type(content) is not cls:
        raise TypeError(cls)
    return content
