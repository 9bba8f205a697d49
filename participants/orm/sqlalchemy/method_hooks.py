"""Run a hook before or around those public methods of a session that fire no event."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any
from weakref import ref

from sqlalchemy.orm import Session, SessionTransaction

from .scope import guards


def call_before(
    target: Session | SessionTransaction, hooks: Mapping[str, Callable[..., object]]
) -> None:
    """Pass an object to a hook before each of the named methods.

    The hook of `begin` also receives that method's argument `nested`.
    """
    _replace_methods(target, hooks, _call_with_hook)


def call_around(session: Session, hooks: Mapping[str, Callable[..., object]]) -> None:
    """Replace each named method by a hook, which receives the session and the call to make."""
    _replace_methods(session, hooks, _call_through_hook)


def _replace_methods(
    target: object, hooks: Mapping[str, Callable[..., object]], call: Callable[..., Any]
) -> None:
    attributes = vars(target)
    reference = ref(target)  # a strong one would delay the checkin of an abandoned session
    for name in hooks.keys() - attributes:
        attributes[name] = partial(call, reference, hooks[name], name)


def _call_through_hook(
    reference: ref[Any], hook: Callable[..., object], name: str, /, *args: Any, **options: Any
) -> Any:
    target = reference()
    return hook(target, partial(getattr(type(target), name), target, *args, **options))


def _call_with_hook(
    reference: ref[Any], hook: Callable[..., object], name: str, /, *args: Any, **options: Any
) -> Any:
    target = reference()
    if name == "begin":
        hook(target, args[0] if args else options.get("nested", False))
    else:
        hook(target)
    # The object's attribute may be the application's own wrapper, which has called this one.
    guard = guards.get(target.session if isinstance(target, SessionTransaction) else target)
    method = None if guard is None else guard.find_override(target, name)
    if method is None:
        method = getattr(type(target), name)
        if hasattr(method, "__get__"):  # a mock is not bound
            method = method.__get__(target)
    return method(*args, **options)
