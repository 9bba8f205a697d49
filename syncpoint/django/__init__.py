"""Participants and middleware for a Django project. See `docs/guides/django.md`."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from django import conf
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.connection import ConnectionDoesNotExist
from django.utils.module_loading import import_string

from syncpoint import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.urls.postgresql import libpq_options
from syncpoint.participants.orm.django.connections import DjangoAlias
from syncpoint.participants.orm.django.middleware import AtomicRequestsMiddleware

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from syncpoint.mysql import MySQL
    from syncpoint.postgres import PostgreSQL

    # Unlike a plain union, this lets the annotation of a variable select one of the classes.
    # mypy infers it only within a union, hence the `Any` in the return type.
    PostgreSQLOrMySQL = TypeVar(
        "PostgreSQLOrMySQL", bound=PostgreSQL | MySQL, default=PostgreSQL | MySQL
    )
else:
    PostgreSQLOrMySQL = Any  # for `typing.get_type_hints`

__all__ = ["atomic_requests", "participant"]


def participant(
    alias: str = "default", *, name: str | None = None, **options: Any
) -> PostgreSQLOrMySQL | Any:
    """Create the participant for an alias in `DATABASES`, on PostgreSQL or MySQL.

    In a synchronous transaction, Django's connection joins at its first use, and
    `blocking.connection()` returns its driver's connection. This call makes no connection. The
    address and the login are read each time the coordinator opens.

    Args:
        alias: The key in `DATABASES`.
        name: The participant's name in log records and messages. Default: the alias. Services
            that share a log need different names for different databases.
        **options: Keyword arguments of `PostgreSQL` or `MySQL`, such as `pool_size`.

    Returns:
        A `syncpoint.postgres.PostgreSQL` or a `syncpoint.mysql.MySQL`. To tell a type checker
        which, annotate the variable: `accounts: PostgreSQL = participant()`.

    Raises:
        ConfigurationError: Django has no settings or no such alias, or it is another database.
    """
    url = _read_url(alias)
    module, kind = ("mysql", "MySQL") if url.startswith("mysql") else ("postgres", "PostgreSQL")
    adapter = getattr(import_module(f"syncpoint.{module}"), kind)  # the other may lack its extra
    database: PostgreSQLOrMySQL = adapter(alias if name is None else name, url, **options)
    database._django = DjangoAlias(database, alias, partial(_read_url, alias))
    return database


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


def _read_url(alias: str) -> str:
    try:
        connection = connections[alias]
        if connection.vendor not in ("postgresql", "mysql"):
            raise ImproperlyConfigured(f"its ENGINE is {connection.settings_dict['ENGINE']}")
        given = connection.get_connection_params()
    except (ConnectionDoesNotExist, ImproperlyConfigured) as error:
        fix = "name a PostgreSQL or MySQL database in DATABASES"
        if not conf.settings.configured:
            fix = "set DJANGO_SETTINGS_MODULE to the module that manage.py names"
        raise ConfigurationError(
            f"Django's database {alias!r} cannot be a participant: {str(error).rstrip('.')}. "
            f"Fix: {fix}"
        ) from error
    is_mysql = connection.vendor == "mysql"
    given = _translate_mysql_options(given) if is_mysql else given
    known = given if is_mysql else libpq_options()
    options = {key: value for key, value in given.items() if key in known and value is not None}
    return f"{connection.vendor}://?{urlencode(options, quote_via=quote)}"


def _translate_mysql_options(given: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a URL for a driver's arguments, option file and `ssl` argument."""
    from pymysql.optionfile import Parser

    from syncpoint.participants.mysql.url import OPTION_NAMES

    file = Parser()
    group = given.get("read_default_group", "client")
    file.read(os.path.expanduser(given.get("read_default_file", "")))
    keys = file.options(group) if file.has_section(group) else ()
    options = {key.replace("-", "_"): file.get(group, key) for key in keys}
    tls = given.pop("ssl", None)
    if isinstance(tls, dict):
        options |= {f"ssl_{key}": value for key, value in tls.items()}
    options |= given | ({"ssl": "true"} if tls else {})
    return {key: value for key, value in options.items() if key in OPTION_NAMES}
