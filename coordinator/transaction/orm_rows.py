"""Find the ORM rows among a call's arguments, and identify each by its table and primary key.

Neither ORM is imported, and no attribute that may load a column is read.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from ..runtime.import_hook import get_imported

MAX_DEPTH = 20
_PLAIN_TYPES = frozenset({str, bytes, int, float, bool, type(None)})
_COLLECTION_TYPES = frozenset({dict, list, tuple, set, frozenset})
_is_adding = attrgetter("_state.adding")
"""Django's documented test for an object that has not been saved."""


class FoundRow(NamedTuple):
    """An ORM object in an argument. Its `identity` is None if the database has no row for it."""

    path: str
    identity: tuple[str, tuple[object, ...]] | None


class RowFinder:
    """Searches one argument. `read_fields` returns the fields of a record, or nothing.

    In a dependency that a framework injects, only fields and tuples are searched, and a dict that
    is the argument itself. Its other collections hold state, such as a cache or a query's result.
    """

    def __init__(
        self, read_fields: Callable[[Any], Iterable[tuple[str, object]]], *, is_injected: bool
    ) -> None:
        self._read_fields = read_fields
        self._is_injected = is_injected
        self._ancestors: set[int] = set()

    def find(self, value: object, path: str = "") -> Iterator[FoundRow]:
        """Yield the ORM objects in a value, each with a path that is the same in every process."""
        if type(value) in _PLAIN_TYPES:
            return
        row = None if type(value) in _COLLECTION_TYPES else identify_row(value, path)
        if row is not None:
            yield row
        elif id(value) not in self._ancestors and len(self._ancestors) < MAX_DEPTH:
            self._ancestors.add(id(value))
            for step, part in self._list_parts(value, is_argument=not path):
                yield from self.find(part, f"{path}.{step}")
            self._ancestors.remove(id(value))

    def _list_parts(self, value: Any, *, is_argument: bool) -> Iterable[tuple[object, object]]:
        if isinstance(value, dict | frozendict) and (is_argument or not self._is_injected):
            keys = [("key", key) for key in value]
            return keys + [(_name_entry(key), item) for key, item in value.items()]
        if _is_tuple(value) or (isinstance(value, list) and not self._is_injected):
            return enumerate(value)
        if isinstance(value, set | frozenset) and not self._is_injected:
            return (("member", member) for member in value)
        return self._read_fields(value)


def _is_tuple(value: object) -> bool:
    """Return True also for a row of a SQLAlchemy result, which is not a subclass of `tuple`."""
    result_row = getattr(sys.modules.get("sqlalchemy"), "Row", tuple)
    return isinstance(value, (tuple, result_row))


def _name_entry(key: object) -> str:
    return ascii(key) if type(key) in _PLAIN_TYPES else "value"


def identify_row(value: Any, path: str = "") -> FoundRow | None:
    """Identify an object of Django or SQLAlchemy. Return None for any other value."""
    cls = value.__class__  # unlike `type`, this sees through proxies such as `request.user`
    models = get_imported("django.db.models")
    if models is not None and issubclass(cls, models.Model):
        if _is_adding(value) or value.pk is None:  # `delete()` clears the primary key
            return FoundRow(path, None)
        return FoundRow(path, _identify_django_row(cls, value.pk))
    if (cls.__module__, cls.__name__) == ("django.contrib.auth.models", "AnonymousUser"):
        return FoundRow(path, (cls.__name__, ()))
    if is_mapped_by_sqlalchemy(cls):
        inspect = sys.modules["sqlalchemy"].inspect
        state = inspect(value, raiseerr=False)
        if state is None or state.key is None:
            return FoundRow(path, None)
        base, key = state.key[:2]
        table = inspect(base).local_table
        return FoundRow(path, (getattr(table, "fullname", base.__name__), key))
    return None


def is_mapped_by_sqlalchemy(cls: type) -> bool:
    """Return True for a mapped class and its subclasses, without importing SQLAlchemy."""
    find = getattr(sys.modules.get("sqlalchemy"), "inspect", None)
    bases = cls.__mro__[:-1]
    return find is not None and any(find(base, raiseerr=False) is not None for base in bases)


def _identify_django_row(model: Any, key: object) -> tuple[str, tuple[object, ...]]:
    meta = model._meta.concrete_model._meta
    while meta.pk in meta.parents.values():  # the row can also be loaded as its parent model
        meta = meta.pk.related_model._meta.concrete_model._meta
    if isinstance(key, tuple):
        parts = zip(meta.pk_fields, key, strict=True)
        return meta.db_table, tuple(field.to_python(part) for field, part in parts)
    return meta.db_table, (meta.pk.to_python(key),)


def find_related_rows(unsaved_states: Iterable[Any]) -> Iterator[FoundRow]:
    """Yield the saved rows that unsaved SQLAlchemy objects refer to, as in `Order(user=user)`."""
    for state in unsaved_states:
        for relationship in state.mapper.relationships:
            related = state.dict.get(relationship.key)
            for each in related if isinstance(related, list | set) else [related]:
                row = identify_row(each, relationship.key)
                if row is not None and row.identity is not None:
                    yield row
