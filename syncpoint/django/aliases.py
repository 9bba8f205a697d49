"""The participant for an alias in `DATABASES`."""

from __future__ import annotations

import os
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from django import conf
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils.connection import ConnectionDoesNotExist

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.urls.postgresql import libpq_options
from syncpoint.participants.orm.django.connections import DjangoAlias

from .runners import watch_for_runners

if TYPE_CHECKING:
    from syncpoint.mysql import MySQL
    from syncpoint.postgres import PostgreSQL


# Unlike a plain union, the type parameter lets the annotation of a variable select one of the
# classes. mypy infers it only within a union, hence the `Any` in the return type.
def participant[Database: PostgreSQL | MySQL = PostgreSQL | MySQL](
    alias: str = "default", *, name: str | None = None, **options: Any
) -> Database | Any:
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
    url = read_alias_url(alias)
    adapter = find_adapter(url)
    database: Database = adapter(alias if name is None else name, url, **options)
    database._django = DjangoAlias(database, alias, partial(read_alias_url, alias))
    watch_for_runners()
    return database


def find_adapter(url: str) -> Any:
    """Return the participant class for an alias's URL. The other one may lack its extra."""
    module, kind = ("mysql", "MySQL") if url.startswith("mysql") else ("postgres", "PostgreSQL")
    return getattr(import_module(f"syncpoint.{module}"), kind)


def read_alias_url(alias: str) -> str:
    """Return the current address and login of an alias, without connecting."""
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
