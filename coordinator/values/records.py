"""Inspect classes that declare fields, and rebuild their instances.

A *record* is a dataclass, msgspec struct, attrs class, named tuple or pydantic model. pydantic is
optional, so its classes are recognized by their attributes. No validator runs, and no constructor
of a record except that of a msgspec struct.

`exact` rebuilds stored values in this way because their fields have already been validated, and a
second pass could change them.
"""

from __future__ import annotations

import copy
import dataclasses
import pkgutil
from contextlib import suppress
from functools import cached_property, lru_cache
from types import ModuleType
from typing import Any, get_args

import msgspec

MISSING: Any = object()


def is_model(cls: Any) -> bool:
    """Return whether `cls` is a pydantic model class."""
    return hasattr(cls, "model_validate_json") and hasattr(cls, "model_dump_json")


def is_pydantic(cls: type) -> bool:
    """Return whether `cls` is a pydantic model or a pydantic dataclass."""
    return hasattr(cls, "__pydantic_validator__")


def is_root_model(cls: type) -> bool:
    """Return whether `cls` is a pydantic `RootModel`."""
    return bool(getattr(cls, "__pydantic_root_model__", False))


def is_secret(cls: type) -> bool:
    """Return whether `cls` is `SecretStr`, `SecretBytes`, `Secret` or a subclass."""
    return hasattr(cls, "get_secret_value") and is_from_pydantic(cls)


def is_from_pydantic(cls: type) -> bool:
    """Return whether pydantic defines `cls` or one of its bases."""
    return any(base.__module__.startswith("pydantic") for base in cls.__mro__)


def runs_code_when_built(cls: type) -> bool:
    """Return whether decoding plain JSON into `cls` may run the user's code."""
    return is_pydantic(cls) or hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_attrs__")


def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the names of the fields, or None if `cls` is not a class with fields."""
    return _field_names(cls)


@lru_cache(1024)
def _field_names(cls: type) -> tuple[str, ...] | None:
    record: Any = cls
    if is_model(cls):
        return tuple(record.model_fields)
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_fields__
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(field.name for field in record.__attrs_attrs__)
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return tuple(record._fields)
    return None


def external_names(cls: type) -> dict[str, str]:
    """Map field names to the keys that the class's own library writes, where they differ."""
    if issubclass(cls, msgspec.Struct):
        names = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    else:
        fields = pydantic_fields(cls) if is_model(cls) else {}
        names = {name: field.serialization_alias or name for name, field in fields.items()}
    return {name: key for name, key in names.items() if name != key}


def pydantic_fields(cls: Any) -> dict[str, Any]:
    """Return the `FieldInfo` objects of a pydantic model or dataclass by name."""
    return dict(cls.model_fields if is_model(cls) else getattr(cls, "__pydantic_fields__", {}))


def extra_state(value: object) -> dict[str, Any]:
    """Return the instance attributes that are neither fields nor cached properties."""
    cls = type(value)
    fields = field_names(cls) or ()
    return {
        name: attribute
        for name, attribute in getattr(value, "__dict__", {}).items()
        if name not in fields
        and not name.startswith("__")
        and not isinstance(getattr(cls, name, None), cached_property)
    }


def default_value(cls: Any, name: str, earlier: dict[str, Any]) -> Any:
    """Return the default of a field, or `MISSING`. `earlier` holds the fields before it."""
    if is_pydantic(cls):
        field = pydantic_fields(cls)[name]
        if getattr(field, "default_factory_takes_validated_data", False):
            return field.default_factory(earlier)
        return MISSING if field.is_required() else field.get_default(call_default_factory=True)
    if issubclass(cls, tuple):
        return cls._field_defaults.get(name, MISSING)
    if hasattr(cls, "__attrs_attrs__"):
        default = getattr(cls.__attrs_attrs__, name).default
        if hasattr(default, "factory"):
            return MISSING if default.takes_self else default.factory()
        return MISSING if repr(default) == "NOTHING" else default
    is_struct = issubclass(cls, msgspec.Struct)
    fields: Any = msgspec.structs.fields(cls) if is_struct else dataclasses.fields(cls)
    absent = msgspec.NODEFAULT if is_struct else dataclasses.MISSING
    field = next(field for field in fields if field.name == name)
    if field.default_factory is not absent:
        return field.default_factory()
    return MISSING if field.default is absent else copy.copy(field.default)


def build_record(cls: Any, attributes: dict[str, Any]) -> Any:
    """Create an instance with exactly these attributes."""
    if issubclass(cls, tuple):
        return tuple.__new__(cls, attributes.values())
    names = field_names(cls) or ()
    assign: Any = object.__setattr__
    if issubclass(cls, msgspec.Struct):
        # A struct can only be created by its constructor; the stored values then replace its own.
        fields = {name: attributes[name] for name in names}
        instance = cls(**(copy.deepcopy(fields) if hasattr(cls, "__post_init__") else fields))
        assign = msgspec.structs.force_setattr
    else:
        instance = cls.__new__(cls)
    for name, value in attributes.items():
        if name in names and not is_model(cls):
            assign(instance, name, value)
        else:
            vars(instance)[name] = value
    return instance


def restore_model_state(
    model: Any, fields_set: set[str], extra: dict[str, Any] | None, private: dict[str, Any]
) -> None:
    """Set the state that a pydantic model keeps outside of its fields."""
    cls = type(model)
    for name, attribute in cls.__private_attributes__.items():
        if name not in private:
            factory = attribute.default_factory
            default = copy.deepcopy(attribute.default) if factory is None else factory()
            if type(default).__name__ != "PydanticUndefinedType":
                private[name] = default
    if extra is None and cls.model_config.get("extra") == "allow":
        extra = {}
    object.__setattr__(model, "__pydantic_fields_set__", fields_set)
    if not is_root_model(cls):
        object.__setattr__(model, "__pydantic_extra__", extra)
    if not is_root_model(cls) or cls.__private_attributes__:
        has_private = cls.__private_attributes__ or private
        object.__setattr__(model, "__pydantic_private__", private if has_private else None)


# The modules, classes and functions in pydantic `ImportString` fields.


def import_fields(cls: Any) -> frozenset[str]:
    """Return the names of the fields whose annotation has an `ImportString` at any depth."""
    return _import_fields(cls)


@lru_cache(1024)
def _import_fields(cls: type) -> frozenset[str]:
    return frozenset(
        name
        for name, field in pydantic_fields(cls).items()
        if any(map(_has_import_string, (field.annotation, *field.metadata)))
    )


def _has_import_string(annotation: Any) -> bool:
    cls = annotation if isinstance(annotation, type) else type(annotation)
    if cls.__name__ == "ImportString" and is_from_pydantic(cls):
        return True
    return any(map(_has_import_string, get_args(annotation)))


def import_path(value: Any) -> str | None:
    """Return the path under which `pkgutil.resolve_name` finds exactly this value, or None."""
    if isinstance(value, ModuleType):
        return value.__name__
    with suppress(AttributeError, ImportError, ValueError):
        path = f"{value.__module__}:{value.__qualname__}"
        if pkgutil.resolve_name(path) == value:
            return path
    return None
