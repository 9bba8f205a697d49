"""Scan a saga function's bytecode for calls that are not deterministic.

Only names that the function's own code references directly are checked, such as `time.time`,
however they were imported. `io_detection` catches I/O in the functions that it calls, and comparing
each replay with the journal reveals the rest.
"""

from __future__ import annotations

import builtins
import datetime
import dis
import os
import random
import re
import secrets
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    LazyImportType,
    MethodType,
    ModuleType,
)
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError

_HTTP_METHODS = "request get post put patch delete head options"
_CLIENT_NAMES = {
    "requests": f"{_HTTP_METHODS} session Session",
    "httpx": f"{_HTTP_METHODS} stream Client AsyncClient",
    "httpx2": f"{_HTTP_METHODS} stream Client AsyncClient",
    "aiohttp": "request ClientSession",
    "urllib.request": "urlopen urlretrieve OpenerDirector",
    "urllib3": "request PoolManager HTTPConnectionPool connection_from_url",
    "http.client": "HTTPConnection",
    "grpc": "insecure_channel secure_channel Channel",
    "grpc.aio": "insecure_channel secure_channel Channel",
    "boto3": "client resource Session",
    "botocore.client": "BaseClient",
    "smtplib": "SMTP",
    "aiosmtplib": "send SMTP",
    "ftplib": "FTP",
    "imaplib": "IMAP4",
    "poplib": "POP3",
    "paramiko": "SSHClient",
    "psycopg": "connect Connection AsyncConnection",
    "psycopg_pool": "ConnectionPool AsyncConnectionPool",
    "psycopg2": "connect",
    "psycopg2.extensions": "connection",
    "asyncpg": "connect create_pool Connection",
    "asyncpg.pool": "Pool",
    "sqlite3": "connect Connection",
    "aiosqlite": "connect Connection",
    "apsw": "Connection",
    "pymysql": "connect Connection",
    "MySQLdb": "connect",
    "mysql.connector": "connect",
    "aiomysql": "connect create_pool",
    "oracledb": "connect connect_async Connection",
    "pyodbc": "connect Connection",
    "pymongo": "MongoClient AsyncMongoClient",
    "motor.motor_asyncio": "AsyncIOMotorClient",
    "sqlalchemy": "create_engine Engine Connection",
    "sqlalchemy.orm": "Session sessionmaker scoped_session",
    "sqlalchemy.ext.asyncio": "create_async_engine AsyncEngine AsyncConnection AsyncSession "
    "async_sessionmaker async_scoped_session",
    "django.db.models": "Manager",
    "redis": "Redis RedisCluster ConnectionPool from_url",
    "redis.asyncio": "Redis RedisCluster ConnectionPool from_url",
    "kafka": "KafkaProducer KafkaConsumer",
    "aiokafka": "AIOKafkaProducer AIOKafkaConsumer",
    "confluent_kafka": "Producer Consumer",
    "pika": "BlockingConnection",
    "subprocess": "run call check_call check_output getoutput getstatusoutput Popen",
    "os": "system popen posix_spawn fork",
}

_FUNCTION_TYPES = (FunctionType, BuiltinFunctionType, MethodType)


def import_if_known(module: str) -> None:
    """Import a listed module that a saga function would import only when it runs."""
    if module in _CLIENT_NAMES:
        with suppress(ImportError):
            import_module(module)


class LoadedClients:
    """The listed functions and classes of the libraries that have been imported so far.

    These access services, databases or programs. Exceptions, URLs, composed SQL and the like are
    not listed, since a saga function may use them.
    """

    def __init__(self) -> None:
        loaded = list(_loaded_clients())
        self._classes = tuple(client for client in loaded if isinstance(client, type))
        functions = [client for client in loaded if type(client) in _FUNCTION_TYPES]
        # Instrumentation may have wrapped a function after the application imported it by name.
        self._functions = {
            *functions,
            *(getattr(client, "__wrapped__", client) for client in functions),
        }

    def contains(self, value: object) -> bool:
        """Return whether `value` is a listed function or class, a subclass, or an instance."""
        kind = type(value)  # never access the object itself, which could run arbitrary code
        if kind in _FUNCTION_TYPES:
            return value in self._functions
        return issubclass(value if issubclass(kind, type) else kind, self._classes)  # type: ignore


def _loaded_clients() -> Iterator[Any]:
    for module, names in _CLIENT_NAMES.items():
        imported = sys.modules.get(module)
        for name in names.split() if imported is not None else ():
            with suppress(AttributeError):
                yield getattr(imported, name)


_FUNCTIONS_BY_REPLACEMENT = {
    "sagas.now()": (
        *(time.time, time.time_ns, time.monotonic, time.monotonic_ns, time.perf_counter),
        *(datetime.datetime.now, datetime.datetime.utcnow, datetime.datetime.today),
        datetime.date.today,
    ),
    "sagas.uuid()": (uuid.uuid1, uuid.uuid4, uuid.uuid6, uuid.uuid7),
    "sagas.random()": tuple(
        getattr(random, name) for name in random.__all__ if not name[0].isupper()
    ),
    "asyncio.sleep() or sagas.sleep()": (time.sleep,),
    "a step for it": (
        *(os.urandom, secrets.token_hex, secrets.token_bytes, secrets.token_urlsafe),
        *(open, input),
        *(socket.socket, socket.create_connection, threading.Thread),
    ),
}
_REPLACEMENTS = {
    function: replacement
    for replacement, functions in _FUNCTIONS_BY_REPLACEMENT.items()
    for function in functions
}

_LISTED_PACKAGES = sys.stdlib_module_names | {name.partition(".")[0] for name in _CLIENT_NAMES}

_VARIABLE = re.compile("(LOAD|STORE)_(?:FAST|DEREF|GLOBAL)")
"""Matches the names of the instructions that access a variable."""


def check_deterministic(function: Callable[..., Any], display_name: str) -> None:
    """Raise `ConfigurationError` naming the first nondeterministic call and its replacement."""
    code = getattr(function, "__code__", None)
    if code is None:
        return
    names = {**vars(builtins), **function.__globals__, **_closure_variables(function)}
    references = list(_referenced_names(code, names))
    loaded_clients = LoadedClients()  # after the scan, which loads the function's own imports
    for path, value in references:
        if loaded_clients.contains(value):
            raise ConfigurationError(
                f"{display_name} uses {path}, which belongs in a step: the function runs "
                "again after a "
                "crash, and would do it again. Call it in a function with @sagas.step, which is "
                "harmless=True if there is nothing to undo"
            )
        replacement = _find_replacement(value)
        if replacement is not None:
            raise ConfigurationError(
                f"{display_name} uses {path}, which returns a different result when the "
                "function runs "
                f"again after a crash: use {replacement}"
            )


def _find_replacement(value: object) -> str | None:
    if not (callable(value) and _is_hashable(value)):
        return None
    if value is getattr(sys.modules.get("django.utils.timezone"), "now", None):
        return "sagas.now()"
    return _REPLACEMENTS.get(value)


def _closure_variables(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the function's closure variables that already have a value."""
    names = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # not assigned yet
            names[name] = cell.cell_contents
    return names


def _referenced_names(code: CodeType, enclosing: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each dotted name that the code or its nested functions use, with its value if known.

    `enclosing` holds the names of the outer scopes. Imports within the code are followed too.
    """
    names = {**enclosing, **dict.fromkeys((*code.co_varnames, *code.co_cellvars))}
    path = ""
    value = None
    module = None
    for instruction in dis.get_instructions(code):
        variables = _VARIABLE.findall(instruction.opname)
        if variables:
            # One instruction may store or load two of them.
            operands = (
                instruction.argval
                if isinstance(instruction.argval, tuple)
                else (instruction.argval,)
            )
            for access, path in zip(variables, operands, strict=True):
                if access == "STORE":
                    names[path] = value
                    value = None
                else:
                    value = _resolve_lazy_import(names.get(path))
                    yield path, value
        elif instruction.opname == "IMPORT_NAME":
            import_if_known(instruction.argval)
            module = sys.modules.get(instruction.argval)
            value = sys.modules.get(instruction.argval.partition(".")[0])
        elif instruction.opname == "IMPORT_FROM":
            value = getattr(module, instruction.argval, None)
        elif instruction.opname == "LOAD_ATTR" and isinstance(value, ModuleType | type):
            path = f"{path}.{instruction.argval}"
            value = getattr(value, instruction.argval, None)
            yield path, value
        elif instruction.opname != "EXTENDED_ARG":  # a prefix of the next instruction
            value = None
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _referenced_names(constant, names)


def _resolve_lazy_import(value: object) -> Any:
    """Return the value, or what it names if it is a `lazy import` of a listed package.

    Other lazy imports give None. They may be lazy because of an import cycle.
    """
    if not isinstance(value, LazyImportType):
        return value
    name = repr(value).split("'")[1]  # no attribute has it
    if name.partition(".")[0] in _LISTED_PACKAGES:
        with suppress(ImportError):
            return value.resolve()
    return None


def _is_hashable(value: object) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True
