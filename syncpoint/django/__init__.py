"""The Django app, and participants and middleware for a project. See `docs/guides/django.md`.

With `"syncpoint.django"` in `INSTALLED_APPS`, this module also has the objects that the setting
`SYNCPOINT` describes: `coordinator`, `sagas`, `kafka`, `services` and `databases`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from django import conf
from django.utils.module_loading import import_string

from syncpoint import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.orm.django.middleware import AtomicRequestsMiddleware

from .aliases import participant

# Without the app's objects, since `import *` must also work without the app.
__all__ = ["atomic_requests", "participant"]

if TYPE_CHECKING:
    from syncpoint import Sagas
    from syncpoint.http import Services
    from syncpoint.kafka import Kafka
    from syncpoint.mysql import MySQL
    from syncpoint.postgres import PostgreSQL

    coordinator: Coordinator
    sagas: Sagas
    kafka: Kafka
    services: Services
    databases: Mapping[str, PostgreSQL | MySQL]
else:

    def __getattr__(name: str) -> object:
        if name not in ("coordinator", "sagas", "kafka", "services", "databases"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from .project import get_object

        return get_object(name)


def atomic_requests(
    coordinator: Coordinator, *, timeout: float | None = None
) -> Callable[[Callable[[Any], Any]], Callable[[Any], Any]]:
    """Create a middleware that runs each view in a global transaction, like `ATOMIC_REQUESTS`.

    Assign it to a name in a module, and list that name last in `MIDDLEWARE`. An exception from the
    view rolls back. So does `set_rollback(True)`, after which the view's response is returned.
    Otherwise the transaction commits when the view returns, before a template response is rendered
    or a stream is read. If the commit fails, the client gets status 500.

    A view that catches the exception of a transactional function must call `set_rollback(True)`,
    or the commit fails. If it catches a database error without an inner `atomic()` block, so that
    Django marks the alias for rollback, all participants roll back. If that view has used another
    participant and returns a status below 400, the client gets status 500 instead.

    Django's `non_atomic_requests` for a participant's alias exempts a view, and the participants'
    other aliases then get a plain `atomic()` block. An asynchronous view needs it for the alias of
    every participant.

    Loading the middleware raises `ConfigurationError` if it is not the last one, or if the alias
    of a participant has `ATOMIC_REQUESTS`.

    Args:
        coordinator: The coordinator of the transactions.
        timeout: The time limit of a view, in seconds. Default: that of the coordinator.

    Returns:
        The middleware factory.
    """

    def create(get_response: Callable[[Any], Any]) -> AtomicRequestsMiddleware:
        if [import_string(path) for path in conf.settings.MIDDLEWARE[-1:]] != [create]:
            raise ConfigurationError(
                "the middleware of atomic_requests() must be the last entry of MIDDLEWARE, "
                "because a later one could hide the exception of a view: move it there"
            )
        return AtomicRequestsMiddleware(get_response, coordinator, timeout)

    return create
