"""Plain JSON, which msgspec and pydantic write and validate.

It is the form of values that JSON holds without loss, and of input from outside. A stored value of
any type may have it.
"""

from __future__ import annotations

import importlib
from datetime import datetime, time
from decimal import Decimal
from typing import Any

import msgspec
from msgspec.structs import astuple

from ..sanitize import get_error_message
from . import records, scalars
from .errors import UnknownToThisCode
from .hints import UnionMember, describe, field_annotations, is_typed_dict, reachable_classes
from .unloaded import encode_loaded

RECORDABLE_TYPES_HINT = (
    "plain values, dataclasses, msgspec structs and pydantic models can be recorded"
)
_BY_IDENTITY: Any = object.__eq__
_ATOMS = frozenset({str, int, bool, float, bytes, type(None)})


def read_model(cls: Any, node: Any) -> Any:
    """Validate a pydantic model from JSON; a `dec_hook` for msgspec."""
    if isinstance(cls, type) and not records.is_model(cls) and scalars.is_scalar(cls):
        return cls(node)
    if not records.is_model(cls):
        return pydantic_adapter(cls).validate_json(msgspec.json.encode(node))
    return cls.model_validate_json(msgspec.json.encode(node))


def write_model(value: Any) -> Any:
    """Serialize a pydantic model with its secrets masked; an `enc_hook` for msgspec."""
    if not records.is_model(type(value)):
        raise TypeError(f"it holds a {type(value).__name__}: {RECORDABLE_TYPES_HINT}")
    return msgspec.Raw(encode_loaded(value, _dump_model).encode())


def _dump_model(model: Any) -> str:
    text: str = model.model_dump_json(by_alias=True, round_trip=True)
    return text


def pydantic_adapter(annotation: Any) -> Any:
    """Return a `TypeAdapter`. Call it only for annotations that use pydantic."""
    return importlib.import_module("pydantic").TypeAdapter(annotation)


def convert(value: object, annotation: Any) -> Any:
    """Convert a value to its annotated type, such as a dict to a dataclass."""
    try:
        return msgspec.convert(value, annotation, dec_hook=_validate_model)
    except TypeError:  # msgspec does not support the annotation, as with a union of models
        if not any(map(records.is_pydantic, reachable_classes(annotation))):
            raise
        return pydantic_adapter(annotation).validate_python(value)
    except msgspec.ValidationError:
        data = msgspec.json.encode(value, enc_hook=write_model)
        return msgspec.json.decode(data, type=annotation, dec_hook=read_model)


def _validate_model(cls: Any, value: object) -> Any:
    if not records.is_model(cls):
        raise TypeError(f"Expected `{cls.__name__}`, got `{type(value).__name__}`")
    return cls.model_validate(value)


def explain(error: BaseException) -> str:
    """Describe a validation error by its fields, without the input, which may be secret."""
    for candidate in (error, error.__cause__):
        if hasattr(candidate, "errors") and records.is_from_pydantic(type(candidate)):
            _, separator, where = str(error).rpartition(" - at `")
            root = where.removesuffix("`") if separator and candidate is not error else "$"
            return "; ".join(
                f"{item['msg']} - at `{'.'.join([root, *map(str, item['loc'])])}`"
                for item in candidate.errors()  # type: ignore[union-attr]
            )
    return get_error_message(error)


def is_identical(value: Any, copy: Any) -> bool:
    """Return whether a copy has the same types and meaning as the value, at every depth."""
    cls = type(value)
    if cls is not type(copy):
        return False
    if cls in _ATOMS:
        return bool(value == copy)
    if isinstance(value, msgspec.Struct) and not cls.__struct_config__.dict:
        return all(map(is_identical, astuple(value), astuple(copy), strict=False))
    if isinstance(value, list | tuple):
        return len(value) == len(copy) and all(map(is_identical, value, copy, strict=True))
    if isinstance(value, dict | frozendict):
        keys = {key: key for key in copy}  # msgspec may reorder the keys of a TypedDict
        return value.keys() == copy.keys() and all(
            is_identical(key, keys[key]) and is_identical(item, copy[key])
            for key, item in value.items()
        )
    if cls in (set, frozenset):
        copies = {item: item for item in copy}
        return value == copy and all(is_identical(item, copies[item]) for item in value)
    if cls in (datetime, time):
        if value.tzinfo is copy.tzinfo:
            return bool(value == copy and value.fold == copy.fold)
        try:
            return scalars.write_scalar(value) == scalars.write_scalar(copy)
        except ValueError:
            return False
    names = records.field_names(cls)
    if names is None or records.is_model(cls):
        return str(value) == str(copy) if cls is Decimal else bool(value == copy)
    for name in names:
        if not is_identical(getattr(value, name, None), getattr(copy, name, None)):
            return False
    return not hasattr(value, "__dict__") or _has_same_state(value, copy)


def _has_same_state(value: object, copy: object) -> bool:
    """Compare attributes that are not fields. One that `__post_init__` opens counts by its type."""
    state = records.extra_state(value)
    copied = records.extra_state(copy)
    return state.keys() == copied.keys() and all(
        is_identical(item, copied[name])
        or (type(item) is type(copied[name]) and type(item).__eq__ is _BY_IDENTITY)
        for name, item in state.items()
    )


def reject_unknown_fields(node: Any, annotation: Any, path: str = "$") -> None:
    """Raise `UnknownToThisCode` if decoding `node` would drop a field, at any depth."""
    if not isinstance(node, dict | list):
        return
    hint = describe(annotation)
    if hint.is_open:
        return
    failure = None
    for member in hint.members:
        children = _children(node, member, path)
        if children is None:
            continue
        try:
            for child, child_annotation, child_path in children:
                if child_annotation is records.MISSING:
                    parent, _, name = child_path.rpartition(".")
                    raise UnknownToThisCode(f"the field `{name}` is not defined here", parent)
                reject_unknown_fields(child, child_annotation, child_path)
            return
        except UnknownToThisCode as error:
            failure = error
    if failure is not None:
        raise failure


def _children(node: Any, member: UnionMember, path: str) -> list[tuple[Any, Any, str]] | None:
    """List the parts of `node` with their annotations; None if it cannot be a `member`."""
    cls = member.cls
    if records.is_root_model(cls):
        return [(node, field_annotations(member)["root"], path)]
    if records.field_names(cls) is not None or is_typed_dict(cls):
        keys = _keys(member)
        config = getattr(cls, "__struct_config__", None)
        is_array = issubclass(cls, tuple) or (config is not None and config.array_like)
        if is_array != isinstance(node, list):
            return None
        if is_array:
            names = [*keys, *map(str, range(len(keys), len(node)))]
            node = dict(zip(names, node, strict=False))
        if (
            config is not None
            and config.tag is not None
            and node.get(config.tag_field, config.tag) != config.tag
        ):
            return None
        other = Any if _takes_any_key(cls) else records.MISSING
        return [(item, keys.get(key, other), f"{path}.{key}") for key, item in node.items()]
    hint = describe(Any)._replace(members=(member,), is_open=False)
    if isinstance(node, dict) != issubclass(member.concrete, dict | frozendict) or not member.args:
        return None
    if isinstance(node, dict):
        return [
            (item, hint.entry(member.concrete, key), f"{path}[{key!r}]")
            for key, item in node.items()
        ]
    return [(item, hint.item(member.concrete, i), f"{path}[{i}]") for i, item in enumerate(node)]


def _keys(member: UnionMember) -> dict[str, Any]:
    """Map the JSON keys of a class to their annotations, in the order of the array layout."""
    cls = member.cls
    annotations = field_annotations(member)
    config = getattr(cls, "__struct_config__", None)
    keys: dict[str, Any] = {} if config is None or config.tag is None else {config.tag_field: Any}
    renamed = records.external_names(cls)
    names = records.field_names(cls)
    for name in annotations if names is None else names:
        keys[renamed.get(name, name)] = annotations.get(name, Any)
    for name, field in records.pydantic_fields(cls).items():
        for alias in (name, *getattr(field.validation_alias, "choices", [field.validation_alias])):
            if isinstance(alias, str):
                keys.setdefault(alias, annotations.get(name, Any))
            elif alias is not None:
                keys.setdefault(alias.path[0], Any)
    for name in getattr(cls, "model_computed_fields", ()):
        keys[name] = Any
    return keys


def _takes_any_key(cls: Any) -> bool:
    """Return whether a model keeps extras, or has a layout that its fields do not describe."""
    if not records.is_model(cls):
        return False
    return cls.model_config.get("extra") == "allow" or bool(
        cls.__pydantic_decorators__.model_serializers
    )
