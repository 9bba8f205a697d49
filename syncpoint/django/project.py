"""Build a project's coordinator, participants and sagas from the setting `SYNCPOINT`."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from types import MappingProxyType
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from django.apps import apps
from django.conf import settings
from django.core.checks import Error
from django.core.exceptions import AppRegistryNotReady
from django.core.management.base import SystemCheckError
from django.db import DEFAULT_DB_ALIAS
from django.utils.module_loading import import_string

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.errors import ConfigurationError, did_you_mean
from syncpoint.coordinator.passwords import mask_passwords

from .aliases import find_adapter, participant, read_alias_url

if TYPE_CHECKING:
    from syncpoint.http import Services
    from syncpoint.kafka import Kafka

APP_NAME = "syncpoint.django"

_MISSING = "syncpoint.E001"
_UNKNOWN_KEY = "syncpoint.E002"
_WRONG_TYPE = "syncpoint.E003"
_UNUSABLE_ALIAS = "syncpoint.E004"
_MISSING_PACKAGE = "syncpoint.E005"
_INVALID_VALUE = "syncpoint.E006"

KEYS: dict[str, tuple[type | tuple[type, ...], str]] = {
    "service": (str, 'the name of this service, such as "shop"'),
    "cluster": (str, "a name for the services that share the log"),
    "default_database": (str, "an alias in DATABASES"),
    "databases": ((list, tuple, Mapping), "a list of aliases, or a dict of their options"),
    "log": ((str, Mapping), 'a URL, or a dict such as {"database": "default"}'),
    "kafka": ((str, list, tuple, Mapping), '"host:port", or a dict of the arguments of Kafka'),
    "services": (Mapping, "a dict of the arguments of Services"),
    "sagas": (Mapping, "a dict of the arguments of Sagas"),
    "settings": (Mapping, "a dict of the arguments of Settings"),
    "payload_codec": (object, "a codec, or its dotted path"),
}
"""The keys of the setting, each with its types and their description."""


@dataclass(frozen=True)
class Project:
    """The objects that the setting describes. Creating them opens nothing.

    Attributes:
        databases: The participant of each alias.
        log_alias: The alias whose database has the decision log, unless the log has a URL.
        log_url: The configured log. In a test, the coordinator has another.
        outbox_alias: The alias whose database has the Kafka outbox, if there is one.
    """

    coordinator: Coordinator
    sagas: Sagas
    databases: Mapping[str, Any]
    kafka: Kafka | None
    services: Services | None
    log_alias: str | None
    log_url: str = field(repr=False)  # it may have a password
    outbox_alias: str | None
    is_outbox_ordered: bool


class _SettingError(Exception):
    """A mistake in the setting, at the keys `path`."""

    def __init__(self, code: str, path: tuple[object, ...], problem: str) -> None:
        location = "SYNCPOINT" + "".join(f"[{key!r}]" for key in path)
        self.error = Error(mask_passwords(problem), obj=location, id=code)


def get_object(name: str) -> object:
    """Return an attribute of `Project` for an import from `syncpoint.django`."""
    if not (apps.loading or apps.apps_ready):  # as for models
        raise AppRegistryNotReady(
            f"Apps aren't loaded yet, and {APP_NAME}.{name} needs them: import it after "
            "django.setup(). In wsgi.py or asgi.py, put the import below the call of "
            "get_wsgi_application() or get_asgi_application()"
        )
    if not any(entry.startswith(APP_NAME) for entry in settings.INSTALLED_APPS):
        raise ConfigurationError(
            f"{APP_NAME}.{name} is created by the app: add {APP_NAME!r} to INSTALLED_APPS"
        )
    found = getattr(require_project(), name)
    if found is None:
        raise ConfigurationError(
            f"{APP_NAME}.{name} is not configured: set SYNCPOINT[{name!r}] to {KEYS[name][1]}"
        )
    return found


def require_project() -> Project:
    """Return the project, or raise its mistakes, since a web server runs no system checks."""
    project = load_project()
    if isinstance(project, list):
        error = SystemCheckError("\n".join(map(str, project)))
        if not apps.ready:
            _omit_traceback(error)
        raise error
    return project


def _omit_traceback(error: SystemCheckError) -> None:
    """Print an error that ends `django.setup()` as Django prints those of a command's checks."""
    previous = sys.excepthook

    def report(kind: type[BaseException], raised: BaseException, traceback: Any) -> None:
        if raised is error:
            print(f"SystemCheckError: {error}", file=sys.stderr)
        else:
            previous(kind, raised, traceback)

    sys.excepthook = report


@cache
def load_project() -> Project | list[Error]:
    """Return this process's project, or the mistakes in its setting."""
    given = getattr(settings, "SYNCPOINT", {})
    if mistakes := list(_find_mistakes(given)):
        return [mistake.error for mistake in mistakes]
    try:
        return _build_project({key: value for key, value in given.items() if value is not None})
    except _SettingError as mistake:
        return [mistake.error]


def _find_mistakes(given: object) -> Iterator[_SettingError]:
    example = 'write SYNCPOINT = {"service": "shop"} in the settings, with the name of your service'
    if not isinstance(given, Mapping):
        yield _SettingError(_WRONG_TYPE, (), f"it is of type {type(given).__name__}: {example}")
        return
    yield from _find_unknown_keys((), given, KEYS)
    if given.get("service") is None:
        yield _SettingError(_MISSING, ("service",), f"it is missing: {example}")
    for key, (types, expected) in KEYS.items():
        if (value := given.get(key)) is not None and not isinstance(value, types):
            problem = f"it is of type {type(value).__name__}: give {expected}"
            yield _SettingError(_WRONG_TYPE, (key,), problem)
    sagas = given.get("sagas")
    if isinstance(sagas, Mapping) and sagas.get("formerly") and given.get("cluster") is None:
        problem = (
            "it is missing, and its default has changed with the service's name, so no worker "
            "would move the earlier rows of the saga outbox: give the cluster's former name"
        )
        yield _SettingError(_MISSING, ("cluster",), problem)


def _find_unknown_keys(
    path: tuple[str, ...], given: Mapping[Any, Any], known: Collection[str]
) -> Iterator[_SettingError]:
    for key in given:
        if key not in known:
            hint = did_you_mean(str(key), known)
            yield _SettingError(_UNKNOWN_KEY, (*path, key), f"unknown key: {hint}")


def _build_project(given: dict[str, Any]) -> Project:
    service = given["service"]
    default = given.get("default_database", DEFAULT_DB_ALIAS)
    databases = _build_databases(service, default, given.get("databases", ()))
    kafka_options = _list_kafka_options(given["kafka"], default) if "kafka" in given else {}
    kafka = _build_kafka(kafka_options, databases) if kafka_options else None
    services = _build_services(given["services"]) if "services" in given else None
    log_alias, log_url = _locate_log(given.get("log", {}), default)
    _check_arguments(("settings",), Settings, given.get("settings", {}))
    with _reported_at("settings"):
        limits = Settings(**given.get("settings", {})).validate()
    with _reported_at("payload_codec"):
        codec = given.get("payload_codec")
        codec = import_string(codec) if isinstance(codec, str) else codec
    optional = [each for each in (kafka, services) if each is not None]
    with _reported_at():
        coordinator = Coordinator(
            log_url,
            cluster=given.get("cluster", service),
            participants=[*databases.values(), *optional],
            settings=limits,
            payload_codec=codec,
            service=service,
        )
    sagas = _build_sagas(coordinator, given.get("sagas", {}))
    return Project(
        coordinator,
        sagas,
        MappingProxyType(databases),
        kafka,
        services,
        log_alias,
        log_url,
        outbox_alias=kafka_options.get("outbox"),
        is_outbox_ordered=kafka_options.get("ordered") is not False,
    )


def _build_databases(service: str, default: str, further: Collection[Any]) -> dict[str, Any]:
    databases = {}
    for alias in (default, *(alias for alias in further if alias != default)):
        path = ("default_database",) if alias == default else ("databases",)
        adapter = _find_adapter(path, alias)
        options = further.get(alias, {}) if isinstance(further, Mapping) else {}
        _check_arguments(("databases", alias), adapter, options, supplied=("url",))
        # Not the alias, because services that share a log all have a "default".
        name = service if alias == default else f"{service}-{alias}"
        with _reported_at("databases", alias):
            databases[alias] = participant(alias, **{"name": name, **options})
    return databases


def _find_adapter(path: tuple[str, ...], alias: object) -> Any:
    if not isinstance(alias, str) or alias not in settings.DATABASES:
        hint = did_you_mean(str(alias), settings.DATABASES)
        raise _SettingError(_UNUSABLE_ALIAS, path, f"DATABASES has no alias {alias!r}: {hint}")
    with _reported_at(*path, code=_UNUSABLE_ALIAS):
        return find_adapter(read_alias_url(alias))


def _list_kafka_options(given: Any, default: str) -> dict[str, Any]:
    options = dict(given) if isinstance(given, Mapping) else {"bootstrap_servers": given}
    options.setdefault("name", "kafka")
    if options.get("mode", "outbox") == "outbox":
        options.setdefault("outbox", default)
    return options


def _build_kafka(options: dict[str, Any], databases: dict[str, Any]) -> Kafka:
    with _reported_at("kafka"):
        from syncpoint.kafka import Kafka

    if options.get("mode", "outbox") == "outbox":
        alias = options["outbox"]
        if not isinstance(alias, str) or alias not in databases:
            problem = f"{alias!r} is not in SYNCPOINT['databases']: add it, or name another alias"
            raise _SettingError(_UNUSABLE_ALIAS, ("kafka", "outbox"), problem)
        options = options | {"outbox": databases[alias]}
    security = [key for key in options if str(key).startswith(("security_", "ssl_", "sasl_"))]
    own = {key: value for key, value in options.items() if key not in security}
    _check_arguments(("kafka",), Kafka, own)
    with _reported_at("kafka"):
        return Kafka(**options)


def _build_services(given: Mapping[str, Any]) -> Services:
    with _reported_at("services"):
        from syncpoint.http import Services

    options = {"name": "services", **given}
    _check_arguments(("services",), Services, options)
    with _reported_at("services"):
        return Services(**options)


def _build_sagas(coordinator: Coordinator, given: Mapping[str, Any]) -> Sagas:
    options: dict[str, Any] = {"run": False, **given}
    _check_arguments(("sagas",), Sagas, options, supplied=("coordinator", "service"))
    if not isinstance(options["run"], bool):  # "0" from the environment would be true
        problem = f"it is {options['run']!r}: give True or False"
        raise _SettingError(_WRONG_TYPE, ("sagas", "run"), problem)
    with _reported_at("sagas"):
        return Sagas(coordinator, **options)


def _locate_log(given: str | Mapping[str, Any], default: str) -> tuple[str | None, str]:
    """Return the alias that has the log, if any, and the log's URL."""
    if isinstance(given, str):
        return None, given
    for mistake in _find_unknown_keys(("log",), given, ("database", "schema", "failover")):
        raise mistake
    options = dict(given)
    alias = options.pop("database", default)
    _find_adapter(("log", "database"), alias)
    url = read_alias_url(alias)
    if not url.startswith("postgresql"):
        problem = (
            f"the decision log cannot be in {alias!r}, which is not on PostgreSQL: give the URL of "
            'another log, or a PostgreSQL alias as {"database": ALIAS}'
        )
        raise _SettingError(_UNUSABLE_ALIAS, ("log",), problem)
    return alias, f"{url}&{urlencode(options, quote_via=quote)}" if options else url


def _check_arguments(
    path: tuple[str, ...], create: Callable[..., Any], given: object, supplied: Collection[str] = ()
) -> None:
    """Check the keys of a dict of keyword arguments. The app passes those in `supplied` itself."""
    if not isinstance(given, Mapping):
        problem = f"it is of type {type(given).__name__}: give a dict of options"
        raise _SettingError(_WRONG_TYPE, path, problem)
    parameters = {
        name: parameter
        for name, parameter in inspect.signature(create).parameters.items()
        if name not in supplied and parameter.kind is not parameter.VAR_KEYWORD
    }
    for mistake in _find_unknown_keys(path, given, parameters):
        raise mistake
    for name, parameter in parameters.items():
        if parameter.default is parameter.empty and name not in ("name", *given):
            problem = f"it is missing: add this argument of {create.__name__}"
            raise _SettingError(_MISSING, (*path, name), problem)


@contextmanager
def _reported_at(*path: str, code: str = _INVALID_VALUE) -> Iterator[None]:
    """Attribute the errors of a constructor or an import to a key of the setting."""
    try:
        yield
    except ImportError as error:
        raise _SettingError(_MISSING_PACKAGE, path, str(error)) from error
    except (ConfigurationError, TypeError) as error:
        raise _SettingError(code, path, str(error)) from error
