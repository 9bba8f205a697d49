"""Name classes in the journal, and find them again among those that are loaded.

A name from the journal imports nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import cast


def qualify(cls: type) -> str:
    """Return the qualified name of a class, such as `shop.errors:SoldOut`."""
    return f"{cls.__module__}:{cls.__qualname__}"


def get_short_name(qualified: str) -> str:
    """Return the last part of a qualified name."""
    return qualified.partition(":")[2].rpartition(".")[2]


def has_base(cls: type, qualified: str) -> bool:
    """Return whether a class is or inherits from the one with this name."""
    return qualified in map(qualify, cls.__mro__)


def derive_class[T](bases: Sequence[type[T]], attributes: Mapping[str, object]) -> type[T]:
    """Create a subclass that has the qualified name of its first base."""
    names = {"__module__": bases[0].__module__, "__qualname__": bases[0].__qualname__}
    return cast("type[T]", type(bases[0].__name__, tuple(bases), {**attributes, **names}))


def merge_classes[T](classes: Sequence[type[T]]) -> type[T] | None:
    """Return a class that an `except` for any of these classes of one name catches."""
    roots = [cls for cls in classes if not any(base in classes for base in cls.__mro__[1:])]
    return derive_class(roots, {}) if len(roots) > 1 else next(iter(roots), None)


def get_loaded_class(qualified: str) -> type | None:
    """Return the class that a loaded module has under this name, perhaps by importing it."""
    module, _, path = qualified.partition(":")
    found: object = sys.modules.get(module)
    for name in path.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found if isinstance(found, type) else None


def find_class[T](
    qualified: str, bases: Collection[type[T]], namesakes: Collection[str] = ()
) -> type[T] | None:
    """Return the subclass of `bases` that has this name, or had it before it was moved.

    A class counts as moved if its old name is gone, and it is the only one with its short name.
    `namesakes` are the qualified names of classes that are known to be different ones.
    """
    if (loaded := get_loaded_class(qualified)) is not None and issubclass(loaded, tuple(bases)):
        return cast("type[T]", loaded)
    name = get_short_name(qualified)
    similar = [cls for cls in list_subclasses(bases) if cls.__qualname__.split(".")[-1] == name]
    matches = [cls for cls in similar if qualify(cls) == qualified]
    if not matches and loaded is None:
        matches = [cls for cls in similar if qualify(cls) not in namesakes]
    return matches[0] if len(matches) == 1 else None


def list_subclasses[T](classes: Iterable[type[T]]) -> list[type[T]]:
    """Return the classes and all their subclasses, each once."""
    return list(dict.fromkeys(_walk(classes)))


def _walk[T](classes: Iterable[type[T]]) -> Iterator[type[T]]:
    for cls in classes:
        yield cls
        yield from _walk(type.__subclasses__(cls))
