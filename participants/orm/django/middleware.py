"""The middleware that runs each Django view in a global transaction.

Django itself calls the view, so other middleware sees its exceptions. As the last middleware, this
one has the last hook before the view and the first one after it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http import HTTPStatus
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.db import connections
from django.db.transaction import atomic

from syncpoint.adapter import ConfigurationError
from syncpoint.coordinator.transaction.context import active_transaction, set_current
from syncpoint.coordinator.transaction.labels import MAX_NAME_CHARACTERS

from ..interface import get_django_alias
from .connections import is_rollback_expected


class _RollbackRequested(Exception):
    """Rolls back the transaction of a view that has returned a response."""


class AtomicRequestsMiddleware:
    """The middleware of `syncpoint.django.atomic_requests`."""

    def __init__(
        self, get_response: Callable[[Any], Any], coordinator: Any, timeout: float | None
    ) -> None:
        self._get_response = get_response
        self._coordinator = coordinator
        self._timeout = timeout
        found = map(get_django_alias, coordinator.participants)
        self._aliases = [alias for alias in found if alias is not None]
        if not self._aliases:
            raise ConfigurationError(
                "atomic_requests() got a coordinator without any of Django's databases: create "
                "its participants with syncpoint.django.participant()"
            )
        for alias in self._aliases:
            if connections.settings[alias]["ATOMIC_REQUESTS"]:
                raise ConfigurationError(
                    f"Django's database {alias!r} has ATOMIC_REQUESTS, under which set_rollback() "
                    "would not reach the other participants: remove that setting, which "
                    "atomic_requests() replaces"
                )

    def __call__(self, request: Any) -> Any:
        with ExitStack() as request._syncpoint_blocks:
            return self.process_template_response(request, self._get_response(request))

    def process_view(self, request: Any, view: Any, *_: object) -> None:
        """Begin the transaction. A view that exempts some aliases gets `atomic()` on the others."""
        name = request.resolver_match.view_name
        exempt = getattr(view, "_non_atomic_requests", ())
        aliases = [alias for alias in self._aliases if alias not in exempt]
        if aliases and iscoroutinefunction(view):
            raise ConfigurationError(
                f"atomic_requests() cannot run the async view {name}: mark it with "
                f"transaction.non_atomic_requests for {', '.join(map(repr, aliases))}"
            )
        blocks = request._syncpoint_blocks
        if aliases == self._aliases:
            blocks.enter_context(self._run_transaction(request, name))
        else:
            for alias in aliases:
                blocks.enter_context(atomic(alias))
        for alias in aliases:
            # Django REST framework calls `set_rollback` only where it finds this setting.
            connection = connections[alias]
            blocks.callback(setattr, connection, "settings_dict", connection.settings_dict)
            connection.settings_dict = connection.settings_dict | {"ATOMIC_REQUESTS": True}

    def process_exception(self, request: Any, error: Exception) -> None:
        """Roll back before other middleware turns the exception into a response."""
        request._syncpoint_blocks.__exit__(type(error), error, error.__traceback__)

    def process_template_response(self, request: Any, response: Any) -> Any:
        """End the transaction before any template is rendered, as `ATOMIC_REQUESTS` does."""
        request._syncpoint_status = response.status_code
        request._syncpoint_blocks.close()
        return response

    @contextmanager
    def _run_transaction(self, request: Any, name: str) -> Iterator[None]:
        block = self._coordinator.blocking.transaction(
            timeout=self._timeout, name=name[-MAX_NAME_CHARACTERS:]
        )
        is_outermost = active_transaction() is None
        with suppress(_RollbackRequested), block as transaction:
            if is_outermost:  # under ASGI the block ends in another context, which it cannot reset
                transaction.after_end(lambda _: set_current(None), first=True)
            yield
            is_marked = any(connections[alias].needs_rollback for alias in self._aliases)
            is_error = request._syncpoint_status >= HTTPStatus.BAD_REQUEST
            # Otherwise the commit fails, so that no response reports work that is lost.
            if is_marked and (is_error or is_rollback_expected(transaction)):
                raise _RollbackRequested(f"the view {name} is marked for rollback")
