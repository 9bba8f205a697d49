"""Look through the proxies in which tracers, such as ddtrace, wrap the objects of a driver."""

from __future__ import annotations

from typing import Any


def unwrap_proxy(value: Any) -> Any:
    """Return the driver's connection, cursor or class behind any proxies of tracers.

    Such a proxy, usually of `wrapt`, passes `isinstance`. But `type` and `is` see the proxy, C
    functions reject it, and its own methods call those that are shadowed on the connection. Leave
    the proxy to the application, so that its statements are traced.
    """
    while type(value) is not value.__class__ and hasattr(value, "__wrapped__"):
        value = value.__wrapped__
    return value
