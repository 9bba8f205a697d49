"""Convert a value to exact JSON (see `stored`). No validator or serializer runs."""

from __future__ import annotations

from collections import defaultdict, deque
from contextlib import suppress
from datetime import date, datetime
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec

from ..sanitize import get_error_message
from . import imports, objects, plain, records, scalars, stored
from .classes import COLLECTIONS, MAPPINGS, name_class
from .errors import CodecError
from .hints import TypeHint, UnionMember, describe, field_annotations

MAXLEN = "$maxlen"
FACTORY = "$factory"
UNDECLARED = "$undeclared"
"""The keys of a TypedDict that the code which recorded it did not declare either."""
JSON_CLASSES = (str, int, float, bool, list, dict)
SUBCLASSED_SCALARS = (str, int, float)
_NOT_A_SUBTYPE = ((bool, int), (datetime, date))


class ValueWriter:
    """Converts one value.

    Attributes:
        is_compatible: True while 0.2.0 would read the output as the same value.
    """

    def __init__(self, *, allow_conversion: bool = True, with_aliases: bool = False) -> None:
        """Create a writer.

        Args:
            allow_conversion: Convert a value to its annotated type even if the result is not equal
                to it, such as a dict to a dataclass.
            with_aliases: Record aliases for a reader that does not have the class.
        """
        self.is_compatible = True
        self._allow_conversion = allow_conversion
        self._with_aliases = with_aliases
        self._model_depth = 0
        self._allows_imports = False

    def write(self, value: Any, annotation: Any, path: str = "$") -> Any:
        """Return the JSON node of `value`. Raises `CodecError` if it cannot be restored."""
        hint = describe(annotation)
        # Inside a model, validators may have produced any type, and that type is kept.
        if not self._model_depth and not _fits(value, hint):
            value = self._convert(value, annotation, hint, path)
        if value is None:
            return None
        if self._allows_imports and (name := imports.import_path(value)):
            self.is_compatible = False
            return {stored.TYPE: stored.IMPORT, stored.VALUE: name}
        value = self._as_standard_type(value, hint)
        cls = type(value)
        try:
            node = self._content(value, hint, path)
            is_implied = cls is hint.implied or (cls is int and hint.implied is float)
            is_json = cls in JSON_CLASSES and hint.implied is None
            if is_implied or is_json:
                bare = _without_wrapper(value, node)
                if bare is not records.MISSING:
                    self.is_compatible &= cls is not bytes or not self._model_depth
                    return bare
            self.is_compatible = False
            return (
                node
                if is_implied and records.field_names(cls) is not None
                else {stored.TYPE: name_class(cls), **node}
            )
        except CodecError:
            raise
        except (ValueError, TypeError, OverflowError) as error:
            raise CodecError(get_error_message(error), path) from error

    def write_tagged(self, value: object) -> Any:
        """Return the JSON node of a value without an annotation, which may hold any record."""
        return self._in_model(value, Any, "$")

    def _as_standard_type(self, value: Any, hint: TypeHint) -> Any:
        """Replace a value whose class cannot be restored, but is not needed, by an equal one."""
        cls = type(value)
        if cls is not UUID and cls.__name__ == "UUID" and isinstance(value, UUID):
            return UUID(int=value.int)  # a driver's native replacement, as from asyncpg
        if cls is defaultdict and not _has_standard_factory(value):
            members = [member.concrete for member in hint.members]
            if dict in members and defaultdict not in members:
                return dict(value)
        return value

    def _convert(self, value: Any, annotation: Any, hint: TypeHint, path: str) -> Any:
        cls = type(value)
        if records.field_names(cls) is not None and not isinstance(value, tuple):
            raise CodecError(_lost_class(cls, hint), path)
        try:
            converted = plain.convert(value, annotation)
        except (ValueError, TypeError, OverflowError) as error:
            raise CodecError(plain.explain(error), path) from None
        must_be_equal = not self._allow_conversion or (cls is int and type(converted) is float)
        if must_be_equal and converted != value:
            raise CodecError(_lost_class(cls, hint), path)
        return converted

    def _content(self, value: Any, hint: TypeHint, path: str) -> dict[str, Any]:
        cls = type(value)
        if cls in (str, int, bool):
            if cls is str:
                value.encode()  # rejects lone surrogates
            return {stored.VALUE: value}
        if scalars.is_scalar(cls):
            return scalars.write(value)
        if cls in COLLECTIONS:
            return self._collection(value, hint, path)
        if cls in MAPPINGS:
            return self._mapping(value, hint, path)
        if isinstance(value, Enum):
            return {stored.VALUE: self.write(value.value, Any, path)}
        if records.is_secret(cls):
            inner = next(iter(hint.member(cls).args), Any)
            return {stored.SECRET: self._in_model(value.get_secret_value(), inner, path)}
        if records.field_names(cls) is not None:
            return self._record(value, hint, path)
        for base in SUBCLASSED_SCALARS:
            if isinstance(value, base):
                content = base.__getnewargs__(value)[0]  # type: ignore[arg-type]
                return {stored.VALUE: self.write(content, base, path), **self._state(value, path)}
        if records.is_from_pydantic(cls) and cls.__name__ == "NameEmail":
            return {"name": value.name, "email": value.email}
        return self._object(value, hint, path)

    def _object(self, value: Any, hint: TypeHint, path: str) -> dict[str, Any]:
        cls = type(value)
        is_custom_type = self._model_depth and objects.compares_by_value(cls)
        is_restorable = False
        if is_custom_type or objects.is_builtin_subclass(cls):
            with suppress(TypeError, ValueError, AttributeError):
                content, state = objects.content(value), objects.attributes(value)
                is_restorable = bool(objects.build(cls, content, state) == value)
        if not is_restorable or isinstance(value, defaultdict):
            raise CodecError(f"it holds a {cls.__name__}: {plain.RECORDABLE_TYPES_HINT}", path)
        self.is_compatible = False
        node = {
            stored.STATE: {
                name: self._in_model(item, Any, f"{path}.{name}") for name, item in state.items()
            }
        }
        return node if content is None else {**self._content(content, hint, path), **node}

    def _collection(self, value: Any, hint: TypeHint, path: str) -> dict[str, Any]:
        cls = type(value)
        items = [
            self.write(item, hint.item(cls, index), f"{path}[{index}]")
            for index, item in enumerate(value)
        ]
        if cls in (set, frozenset):
            items.sort(key=msgspec.json.encode)
        return (
            {stored.VALUE: items, MAXLEN: value.maxlen} if cls is deque else {stored.VALUE: items}
        )

    def _mapping(self, value: Any, hint: TypeHint, path: str) -> dict[str, Any]:
        cls, key_annotation = type(value), hint.key(type(value))
        undeclared = hint.undeclared_keys(value)
        has_text_keys = describe(key_annotation).implied is str and not self._model_depth
        if has_text_keys and self._allow_conversion and any(type(key) is int for key in value):
            converted = {str(key) if type(key) is int else key: v for key, v in value.items()}
            value = converted if len(converted) == len(value) else value
        pairs = [
            [
                self.write(key, key_annotation, f"{path}[key]"),
                self.write(item, hint.entry(cls, key), f"{path}[{key!r:.40}]"),
            ]
            for key, item in value.items()
        ]
        node: dict[str, Any] = {stored.PAIRS: pairs}
        if undeclared:
            node[UNDECLARED] = self.write(undeclared, Any, path)
        if cls is defaultdict and value.default_factory is not None:
            if not _has_standard_factory(value):
                raise CodecError("the factory of a defaultdict would be lost: pass a dict", path)
            node[FACTORY] = name_class(value.default_factory)
        return node

    def _record(self, value: Any, hint: TypeHint, path: str) -> dict[str, Any]:
        cls = type(value)
        is_pydantic = records.is_pydantic(cls)
        is_annotated = any(member.cls is cls for member in hint.members)
        if not (is_annotated or is_pydantic or self._model_depth or isinstance(value, tuple)):
            raise CodecError(_lost_class(cls, hint), path)
        annotations = field_annotations(hint.member(cls))
        write = self._in_model if is_pydantic else self.write
        node, allowed_outside = {}, self._allows_imports
        for name in records.field_names(cls) or ():
            field = (
                vars(value).get(name, records.MISSING)
                if records.is_model(cls)
                else getattr(value, name, records.MISSING)
            )
            if field is records.MISSING:
                raise CodecError("the field has no value", f"{path}.{name}")
            self._allows_imports = name in imports.import_fields(cls)
            node[name] = write(field, annotations.get(name, Any), f"{path}.{name}")
            self._allows_imports = allowed_outside
        if records.is_model(cls):
            self._add_model_state(value, node, path)
        node.update(self._state(value, path))
        if self._with_aliases and (aliases := records.external_names(cls)):
            node[stored.ALIASES] = aliases
        self.is_compatible &= _has_plain_layout(cls)
        return node

    def _add_model_state(self, model: Any, node: dict[str, Any], path: str) -> None:
        cls = type(model)
        unset = {name: node.pop(name) for name in list(node) if name not in model.model_fields_set}
        if unset:
            node[stored.UNSET] = unset
            # 0.2.0 ignores the key and applies the defaults again.
            self.is_compatible &= cls.model_config.get("extra") in (None, "ignore") and all(
                _is_fixed_default(cls.model_fields[name], vars(model)[name]) for name in unset
            )
        if records.is_root_model(cls) and "root" in node:
            node[stored.VALUE] = node.pop("root")
        annotations = field_annotations(UnionMember(cls))
        if model.model_extra:
            node[stored.EXTRA] = self._in_model(model.model_extra, dict[str, Any], path)
            self.is_compatible = False
        if model.__pydantic_private__:
            node[stored.PRIVATE] = {
                name: self._in_model(item, annotations.get(name, Any), f"{path}.{name}")
                for name, item in model.__pydantic_private__.items()
                if not (callable(item) and item is _private_default(cls, name))
            }
            self.is_compatible = False

    def _state(self, value: object, path: str) -> dict[str, Any]:
        state = {
            name: self._in_model(item, Any, f"{path}.{name}")
            for name, item in records.extra_state(value).items()
        }
        self.is_compatible &= not state
        return {stored.STATE: state} if state else {}

    def _in_model(self, value: object, annotation: Any, path: str) -> Any:
        self._model_depth += 1
        try:
            return self.write(value, annotation, path)
        finally:
            self._model_depth -= 1


def _fits(value: object, hint: TypeHint) -> bool:
    if hint.is_open or (value is None and hint.is_optional):
        return True
    return any(
        member.accepts(value) and (type(value), member.cls) not in _NOT_A_SUBTYPE
        for member in hint.members
    )


def _has_standard_factory(mapping: defaultdict[Any, Any]) -> bool:
    return mapping.default_factory in (None, *JSON_CLASSES, *COLLECTIONS)


def _without_wrapper(value: object, node: dict[str, Any]) -> Any:
    """Return the node as plain JSON would have it, or `MISSING` if it needs reserved keys."""
    cls = type(value)
    if records.field_names(cls) is not None:
        return records.MISSING if records.is_root_model(cls) else node
    if cls is dict and UNDECLARED not in node:
        pairs = node[stored.PAIRS]
        is_object = all(type(key) is str and not key.startswith("$") for key, _ in pairs)
        return dict(pairs) if is_object else records.MISSING
    content = node.get(stored.VALUE)
    if node.keys() != {stored.VALUE} or isinstance(content, dict):
        return records.MISSING
    is_ambiguous = content is None or (cls is float and isinstance(content, str))
    return records.MISSING if is_ambiguous else content


def _has_plain_layout(cls: Any) -> bool:
    if issubclass(cls, msgspec.Struct):
        return not (cls.__struct_config__.array_like or records.external_names(cls))
    if records.is_model(cls):
        return records.validation_is_inert(cls)
    return not issubclass(cls, tuple)


def _private_default(cls: Any, name: str) -> object:
    return getattr(cls.__private_attributes__.get(name), "default", records.MISSING)


def _is_fixed_default(field: Any, value: object) -> bool:
    return field.default_factory is None and plain.is_identical(field.default, value)


def _lost_class(cls: type, hint: TypeHint) -> str:
    other = (
        hint.members[0].concrete.__name__ if hint.members else "dict" if hint.is_open else "None"
    )
    return f"a {cls.__name__} would come back as a {other}: annotate {cls.__name__}"
