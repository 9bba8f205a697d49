"""The functions and classes of well-known libraries that access services, databases or programs.

Exceptions, URLs, composed SQL and the like are not listed, since a saga function may use them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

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
    """The listed functions and classes of the libraries that have been imported so far."""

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
