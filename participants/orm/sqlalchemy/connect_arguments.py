"""Find the arguments with which a SQLAlchemy engine would call its driver now.

`connect_args` and the changes of `do_connect` listeners, such as short-lived passwords, are visible
only to a later listener. So a connection is started in a copy of the pool, and stopped there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from sqlalchemy import Engine, event
from sqlalchemy.util import greenlet_spawn

from syncpoint.coordinator.runtime.loop_thread import run_in_thread

_is_probing = ContextVar("syncpoint_is_probing", default=False)


async def fetch_connect_arguments(
    engine: Engine, read_connection: Callable[[Any], dict[str, Any]]
) -> dict[str, Any]:
    """Return the driver's arguments. Errors of the engine's creator and listeners propagate.

    If a creator or a listener makes the connection itself, `read_connection` gets them from it.
    """

    def probe() -> dict[str, Any]:
        token = _is_probing.set(True)
        try:
            proxy = engine.pool.recreate().connect()
        except _ConnectStopped as stopped:
            return stopped.arguments
        finally:
            _is_probing.reset(token)
        try:
            return read_connection(proxy.driver_connection)
        finally:
            proxy.detach()
            proxy.close()

    install_probe(engine)
    return await (greenlet_spawn if engine.dialect.is_async else run_in_thread)(probe)


def install_probe(engine: Engine) -> None:
    """Add the listener that reads the arguments. It must follow the application's listeners."""
    # `contains` goes by the target's address until the listeners are freed. They belong to the
    # dialect, which can outlive its engine, so a new engine could pass for a freed one.
    if not event.contains(engine.dialect, "do_connect", _stop_probe):
        event.listen(engine.dialect, "do_connect", _stop_probe)


class _ConnectStopped(Exception):
    """Carries the driver's arguments out of the pool, without showing them in a traceback."""

    def __init__(self, positional: list[Any], keywords: dict[str, Any]) -> None:
        super().__init__("Syncpoint has read the connection arguments")
        self.arguments = dict(keywords)
        if positional and positional[0]:
            self.arguments["dsn"] = positional[0]


def _stop_probe(dialect: Any, record: Any, positional: list[Any], keywords: dict[str, Any]) -> None:
    if _is_probing.get():
        raise _ConnectStopped(positional, keywords)
