"""Reduce a type annotation to the classes that it allows.

The value codec uses them to check a value, and to choose the class that it rebuilds.
"""

from __future__ import annotations

import typing
from annotationlib import Format, get_annotations
from collections import abc
from functools import lru_cache
from types import NoneType
from typing import Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin

UNRESOLVED_ERRORS = (NameError, AttributeError, ImportError)
"""What an annotation raises if its name is undefined, or in a module that is still importing."""

_CONCRETE: dict[type, type] = {
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
}
_WRAPPERS = ("Annotated", "Final", "Required", "NotRequired", "ReadOnly")


class UnionMember(NamedTuple):
    """One alternative of an annotation: a class and its type arguments."""

    cls: type
    args: tuple[Any, ...] = ()

    @property
    def concrete(self) -> type:
        """The class that is built for it, such as `list` for `Sequence`."""
        return dict if is_typed_dict(self.cls) else _CONCRETE.get(self.cls, self.cls)

    def accepts(self, value: object) -> bool:
        """Return whether `value` is an instance of this alternative."""
        generic = getattr(self.cls, "__pydantic_generic_metadata__", {})
        if type(value) is generic.get("origin"):  # Page(...) for Page[Item]
            return True
        try:
            return isinstance(value, dict if is_typed_dict(self.cls) else self.cls)
        except TypeError:  # a Protocol that is not runtime-checkable
            return False


class TypeHint(NamedTuple):
    """The alternatives of an annotation.

    Attributes:
        members: The alternatives other than None.
        is_open: True if the annotation does not restrict the class, as with `Any` or `EmailStr`.
        is_optional: True if None is an alternative.
    """

    members: tuple[UnionMember, ...]
    is_open: bool
    is_optional: bool

    @property
    def implied(self) -> type | None:
        """The class of a value that is stored without a type tag; None for a union or `Any`."""
        classes = {member.concrete for member in self.members}
        return classes.pop() if len(classes) == 1 and not self.is_open else None

    def item(self, cls: type, index: int) -> Any:
        """Return the annotation of an element of a `cls`, which is a collection."""
        options: list[Any] = []
        for member in self._related(cls):
            is_fixed = member.cls is tuple and ... not in member.args
            position = index if is_fixed else 0
            options += member.args[position : position + 1] if member.args else [Any]
        return self._union(options)

    def key(self, cls: type) -> Any:
        """Return the annotation of the keys of a `cls`, which is a mapping."""
        members = self._related(cls)
        return self._union(
            [m.args[0] if m.args and not is_typed_dict(m.cls) else Any for m in members]
        )

    def entry(self, cls: type, key: object) -> Any:
        """Return the annotation of the value under `key` in a `cls`, which is a mapping."""
        options = []
        for member in self._related(cls):
            if is_typed_dict(member.cls):
                options.append(field_annotations(member).get(str(key), Any))
            else:
                options.append(member.args[1] if len(member.args) == 2 else Any)
        return self._union(options)

    def undeclared_keys(self, mapping: abc.Mapping[Any, Any]) -> list[Any]:
        """Return the keys of a mapping that its TypedDict, if it must be one, does not declare."""
        members = [member for member in self.members if issubclass(member.concrete, dict)]
        if self.is_open or not members or not all(is_typed_dict(m.cls) for m in members):
            return []
        declared = {name for member in members for name in field_annotations(member)}
        return [key for key in mapping if key not in declared]

    def member(self, cls: type) -> UnionMember:
        """Return the alternative for exactly `cls`, or one without type arguments."""
        return next((member for member in self.members if member.cls is cls), UnionMember(cls))

    def _related(self, cls: type) -> list[UnionMember]:
        return [m for m in self.members if m.concrete is cls or _is_subclass(cls, m.cls)]

    def _union(self, options: list[Any]) -> Any:
        if not options or self.is_open:
            options = [*options, Any]
        return options[0] if len(options) == 1 else Union[*options]


def describe(annotation: Any) -> TypeHint:
    """Return the alternatives of an annotation."""
    try:
        return _describe_cached(annotation)
    except TypeError:  # unhashable metadata in Annotated
        return _describe(annotation)


def _describe(annotation: Any) -> TypeHint:
    leaves = _flatten(annotation)
    members = tuple(leaf for leaf in leaves if leaf is not None and leaf.cls is not NoneType)
    return TypeHint(members, None in leaves, UnionMember(NoneType) in leaves)


_describe_cached = lru_cache(4096)(_describe)


def _flatten(annotation: Any) -> list[UnionMember | None]:
    """List the alternatives; None means any class."""
    origin = get_origin(annotation)
    args = get_args(annotation)
    if annotation is None:
        return [UnionMember(NoneType)]
    if origin is Union:
        return [leaf for arg in args for leaf in _flatten(arg)]
    if origin is Literal:
        return [UnionMember(cls) for cls in dict.fromkeys(map(type, args))]
    if origin is not None and getattr(origin, "__name__", "") in _WRAPPERS:
        return _flatten(args[0])
    if hasattr(annotation, "__supertype__"):
        return _flatten(annotation.__supertype__)
    cls = origin or annotation
    if type(cls).__name__ == "TypeAliasType":
        return _flatten(
            _substitute(cls.__value__, dict(zip(cls.__type_params__, args, strict=False)))
        )
    if isinstance(annotation, TypeVar) and annotation.__bound__ is not None:
        return _flatten(annotation.__bound__)
    if not isinstance(cls, type) or cls in (Any, object) or _is_pydantic_annotation(cls):
        return [None]
    return [UnionMember(cls, args)]


def _is_pydantic_annotation(cls: type) -> bool:
    """Detect classes such as `EmailStr`, whose values are instances of another class."""
    is_pydantic = cls.__module__.startswith("pydantic")
    return is_pydantic and cls.__bases__ == (object,) and "__init__" not in vars(cls)


def is_typed_dict(cls: type) -> bool:
    """Return whether `cls` is a TypedDict of `typing` or `typing_extensions`."""
    return issubclass(cls, dict) and hasattr(cls, "__total__")


def _is_subclass(cls: type, base: type) -> bool:
    try:
        return issubclass(cls, base)
    except TypeError:
        return False


def field_annotations(member: UnionMember) -> dict[str, Any]:
    """Return the annotations of a class's attributes, with its type arguments filled in."""
    annotations = _class_annotations(member.cls)
    if not member.args:
        return annotations
    bound = dict(zip(getattr(member.cls, "__parameters__", ()), member.args, strict=False))
    return {name: _substitute(annotation, bound) for name, annotation in annotations.items()}


@lru_cache(1024)
def _class_annotations(cls: type) -> dict[str, Any]:
    try:
        annotations = typing.get_type_hints(cls, include_extras=True)
    except NameError, TypeError:  # unresolved names count as Any
        annotations = {}
        for base in reversed(cls.__mro__):
            annotations.update(get_annotations(base, format=Format.FORWARDREF))
    for base in vars(cls).get("__orig_bases__", ()):  # as in `class Sub(Base[Item])`
        if isinstance(origin := get_origin(base), type):
            inherited = field_annotations(UnionMember(origin, get_args(base)))
            own = get_annotations(cls, format=Format.FORWARDREF)
            annotations.update({k: v for k, v in inherited.items() if k not in own})
    resolved = getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", {})
    return {**annotations, **{name: field.annotation for name, field in resolved.items()}}


def _substitute(annotation: Any, bound: dict[Any, Any]) -> Any:
    if isinstance(annotation, TypeVar):
        return bound.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    return annotation[tuple(bound.get(p, p) for p in parameters)] if parameters else annotation


def reachable_classes(annotation: Any) -> set[type]:
    """Return every class that an annotation names, at any depth."""
    classes: set[type] = set()
    pending = [annotation]
    seen = []
    while pending:
        current = pending.pop()
        if current in seen:
            continue
        seen.append(current)
        for member in describe(current).members:
            pending += member.args
            if member.cls not in classes:
                classes.add(member.cls)
                pending += field_annotations(UnionMember(member.cls)).values()
    return classes
