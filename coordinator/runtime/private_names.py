"""Helpers for the modules that check a library's private names before they are used."""

from __future__ import annotations

import inspect
from collections.abc import Mapping

from ..errors import ConfigurationError


def class_uses(cls: type, name: str) -> bool:
    """Return True if the class has the attribute, or one of its methods refers to it.

    This finds instance attributes without creating an instance, which could have side effects.
    """
    if hasattr(cls, name):
        return True
    members = (member for base in cls.__mro__ for member in vars(base).values())
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    return any(name in method.__code__.co_names for method in methods)


def require_names(library: str, version: str, present: Mapping[str, bool], fix: str) -> None:
    """Raise `ConfigurationError` that lists the names for which `present` is False, if any."""
    missing = [name for name, is_present in present.items() if not is_present]
    if missing:
        raise ConfigurationError(
            f"{library} {version} is not supported by this release of Syncpoint: it has removed or "
            f"changed {', '.join(missing)}. Fix: upgrade Syncpoint, or {fix}"
        )
