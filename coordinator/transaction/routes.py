"""Refuse `transactional` above a route decorator of FastAPI or Flask.

Such a decorator registers its function and returns it unchanged. Requests would then call the
function without a transaction, and its sessions would commit on their own.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from ..errors import ConfigurationError
from ..runtime.frames import is_syncpoint_frame, iter_frames
from ..runtime.import_hook import has_class


def ensure_not_routed(function: Callable[..., Any]) -> None:
    """Raise `ConfigurationError` if a decorator has just registered the function as a route."""
    original = inspect.unwrap(function)
    frame = next((each for each in iter_frames() if not is_syncpoint_frame(each)), None)
    if not inspect.isfunction(original) or frame is None:
        return
    if original.__code__ not in frame.f_code.co_consts:
        return  # it was defined elsewhere
    variables = [*frame.f_locals.values(), *frame.f_globals.values()]
    for value in variables:
        cls: type = type(value)
        endpoint = _get_last_endpoint(value) if _may_have_routes(cls) else None
        if endpoint is not None and inspect.unwrap(endpoint) is original:
            if any(each is function or each is endpoint for each in variables):
                return  # its definition is complete, so the caller wants a transactional variant
            name = original.__name__
            raise ConfigurationError(
                f"{name} is already registered as a route, so its requests would run without a "
                f"transaction: write @coordinator.transactional last, directly above `def {name}`"
            )


@lru_cache(1024)  # a nested function is decorated for each call of the enclosing one
def _may_have_routes(cls: type) -> bool:
    return any(str(each.__module__).startswith(("fastapi.", "flask.")) for each in cls.__mro__)


def _get_last_endpoint(value: Any) -> Any:
    """Return the function of the latest route of an application, router or blueprint, or None."""
    if has_class(value, "fastapi", "FastAPI") or has_class(value, "fastapi", "APIRouter"):
        return getattr(value.routes[-1], "endpoint", None) if value.routes else None
    if has_class(value, "flask", "Flask"):
        return next(reversed(value.view_functions.values()), None)
    if has_class(value, "flask", "Blueprint") and value.deferred_functions:
        registration = value.deferred_functions[-1]
        if inspect.isfunction(registration):
            return inspect.getclosurevars(registration).nonlocals.get("view_func")
    return None
