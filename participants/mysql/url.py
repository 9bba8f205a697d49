"""Parse a MySQL URL, and connect to it with aiomysql or PyMySQL. No message has the password."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from functools import cached_property, partial
from typing import Any
from urllib.parse import parse_qsl, unquote

import aiomysql
import pymysql
from pymysql.charset import charset_by_name
from pymysql.constants import CR, ER

from syncpoint.adapter import ConfigurationError, mask_passwords, one_line, read_url

from .drivers import AiomysqlConnection, PyMySQLConnection
from .errors import is_connection_lost
from .tls import create_context, require_tls

SCHEMES = ("mysql", "mariadb", "mysql2")

_URL = re.compile(
    rf"(?i:{'|'.join(SCHEMES)})(?:\+\w+)?://"
    r"(?:(?P<user>[^:/?]*)(?::(?!\d+/[^?@]*\?[\w-]+=)(?P<password>[^@]*))?@)?"
    r"(?P<host>\[[\w:.%]+\]|[\w.%~-]*)(?::(?P<port>\d*))?"
    r"(?:/(?P<database>[^/?@#]*))?(?:\?(?P<query>.*))?"
)
_SYNONYMS = {
    "socket": "unix_socket",
    "sslmode": "ssl_mode",
    "ssl_check_hostname": "ssl_verify_identity",
}
_TLS_MODES = ("DISABLED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
_TRUE = ("true", "1", "yes", "on")
_FLAGS = ("ssl", "ssl_verify_cert", "ssl_verify_identity", "ssl_disabled")
_TEXT = ("[^\0\ud800-\udfff\ufffd]+", "UTF-8 text, with % written as %25")
_OPTIONS = {
    **dict.fromkeys(("user", "password", "host", "database", "unix_socket"), _TEXT),
    **dict.fromkeys(("charset", "ssl_ca", "ssl_cert", "ssl_key"), _TEXT),
    **dict.fromkeys(("port", "connect_timeout"), (r"[1-9][0-9]{0,4}", "a positive number")),
    **dict.fromkeys(_FLAGS, ("|".join((*_TRUE, "false|0|no|off")), "true or false")),
    "ssl_mode": ("|".join(_TLS_MODES), f"one of {', '.join(_TLS_MODES)}"),
}
"""The pattern and the description of the valid values, by option."""
OPTION_NAMES = {*_OPTIONS, *_SYNONYMS}
_ESCAPES = "in a password write @ as %40, & as %26 and % as %25"
_LOGIN_FIXES = {
    1040: "raise max_connections, or lower pool_size",
    1043: "enable TLS on the server",  # the response to a request for TLS that it lacks
    1044: "create the database, and run what `syncpoint check --role-sql` prints",
    1045: "correct the user or the password in the url; add ssl_mode if the user requires TLS",
    1049: "create it with CREATE DATABASE, or correct the url",
    **dict.fromkeys((1203, 1226), "raise the user's resource limits, or lower pool_size"),
    **dict.fromkeys((3118, 3955, 4151), "run ALTER USER name IDENTIFIED BY '...' ACCOUNT UNLOCK"),
    3159: "add ssl_mode=VERIFY_IDENTITY or ssl_mode=REQUIRED to the url",
    CR.CR_SSL_CONNECTION_ERROR: "enable TLS on the server",
}


class MySQLURL:
    """A validated URL. `str()` is host:port/database.

    Args:
        subject: The name of the URL in error messages.
        options: The result of `parse_options`.
    """

    def __init__(self, subject: str, options: Mapping[str, str]) -> None:
        self.options = options
        self.fetch_password: Callable[[], Awaitable[str | None]] | None = None
        """Returns the password that the application's ORM would use now."""
        self._subject = subject
        self.user = options.get("user", "")
        self.database = options.get("database", "")
        self.host = options.get("host", "localhost")
        self.port = int(options.get("port", 3306))
        self.socket = options.get("unix_socket") or (self.host if self.host[0] == "/" else None)
        self.server = self.socket or f"{self.host}:{self.port}"
        self.charset = options.get("charset", "utf8mb4")
        self.tls_mode = _choose_tls_mode(subject, options)
        if not self.database:
            raise _invalid(subject, "names no database: add one")
        if self.port > 65535:
            raise _invalid(subject, "has a port above 65535: correct it")
        if charset_by_name(self.charset) is None:
            raise _invalid(subject, "has an unknown charset: omit it to use utf8mb4")

    @classmethod
    def parse(cls, name: str, source: object) -> MySQLURL:
        """Parse the URL of the participant `name`, or raise `ConfigurationError`."""
        subject = f"participant {name!r}: the url"
        return cls(subject, parse_options(subject, source))

    async def connect(self, **arguments: Any) -> aiomysql.Connection:
        """Open a connection. `arguments` are for `aiomysql.connect`."""
        return await self.log_in(partial(self._connect, **arguments))

    async def log_in[Connection: Any](
        self, connect: Callable[[], Awaitable[Connection]]
    ) -> Connection:
        """Call `connect`, and again if it is refused and the application has another password."""
        tried = self.options.get("password")
        try:
            return await connect()
        except pymysql.OperationalError as refusal:
            if self.fetch_password is None or refusal.args[:1] != (ER.ACCESS_DENIED_ERROR,):
                raise
            try:
                password = await self.fetch_password()
            except Exception as error:  # the application's code may raise anything
                cause = f"{type(error).__name__}: {self.redact(error)}"
                message = f"{self.redact(refusal)}; reading the current password raised {cause}"
                raise pymysql.OperationalError(ER.ACCESS_DENIED_ERROR, message) from error
            if password is None or password == tried:
                raise
        self.options = {**self.options, "password": password}
        return await connect()

    async def _connect(self, **arguments: Any) -> aiomysql.Connection:
        connection = AiomysqlConnection(**self._arguments(), db=self.database, **arguments)
        try:
            async with asyncio.timeout(connection.connect_timeout):  # also for the handshake
                await connection.ping(reconnect=True)
                await connection.set_charset(self.charset)  # a server may override the handshake's
        except BaseException:
            connection.close()
            raise
        require_tls(connection, self.tls_mode)
        return connection

    def connect_interruptible(self, **arguments: Any) -> tuple[Any, socket.socket | None]:
        """Open a PyMySQL connection, and also return its TCP socket, to wake a waiting thread."""
        arguments |= {"database": self.database, "ssl_disabled": self.tls_mode == "DISABLED"}
        connection = PyMySQLConnection(**self._arguments(), **arguments, defer_connect=True)
        if self.socket:  # PyMySQL must open it, to choose the authentication for a secure channel
            connection.connect()
            require_tls(connection, self.tls_mode)
            return connection, None
        with socket.create_connection((self.host, self.port), connection.connect_timeout) as tcp:
            tcp.settimeout(None)  # its duplicates share the blocking mode
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.connect(tcp.dup())
            require_tls(connection, self.tls_mode)
            return connection, tcp.dup()

    def explain_error(self, error: BaseException) -> tuple[str, str]:
        """Return the description and the fix for a failure to connect."""
        code = error.args[0] if error.args else 0
        text = self.redact(error)
        cause = error.__cause__ or error.__context__
        if isinstance(cause, ssl.SSLError):
            fix = "correct ssl_ca, ssl_cert and ssl_key, and use the host name in the certificate"
            return f"cannot set up TLS with {self}: {self.redact(cause)}", fix
        if code in _LOGIN_FIXES or not is_connection_lost(error):
            fix = _LOGIN_FIXES.get(code, "correct the account on the server, or the url")
            return f"is refused by {self}: {text}", fix
        return f"cannot be reached at {self}: {text}", "start the server, or correct the url"

    def is_named_by(self, url: Any) -> bool:
        """Return True if a SQLAlchemy URL has the same address and database."""
        server = url.query.get("unix_socket") or f"{url.host or 'localhost'}:{url.port or 3306}"
        return (server, url.database) == (self.server, self.database)

    def redact(self, error: BaseException) -> str:
        """Return the message of an error on one line, with the password masked."""
        password = one_line(self.options.get("password", ""))
        text = str(error.args[-1]) if error.args else type(error).__name__
        return mask_passwords(one_line(text), [password])

    def _arguments(self) -> dict[str, Any]:
        return {
            "host": self.host,
            "port": self.port,
            "unix_socket": self.socket,
            "user": self.user or None,
            # Both drivers encode passwords as Latin-1, but servers hash them as UTF-8.
            "password": self.options.get("password", "").encode().decode("latin1"),
            "charset": self.charset,
            "connect_timeout": int(self.options.get("connect_timeout", 10)),
            "ssl": None if self.tls_mode == "DISABLED" else self._tls_context,
        }

    @cached_property
    def _tls_context(self) -> ssl.SSLContext:
        return create_context(self._subject, self.tls_mode, self.options)

    def __str__(self) -> str:
        return f"{self.server}/{self.database}"


def parse_options(subject: str, source: object) -> dict[str, str]:
    """Return the parts and the options of a URL by name, or raise `ConfigurationError`."""
    match = _URL.fullmatch((read_url(source, os.environ, subject) or "").strip())
    if match is None:
        raise _invalid(subject, f"is malformed: begin it with mysql:// or mariadb://; {_ESCAPES}")
    parts = match.groupdict("") | {"host": match["host"].strip("[]")}
    query = parts.pop("query")
    options = {key: unquote(value) for key, value in parts.items() if value}
    for written, value in parse_qsl(query, keep_blank_values=True):
        key = written.lower().replace("-", "_")
        key = _SYNONYMS.get(key, key)
        if key not in _OPTIONS:
            may_be_password = "@" in query or re.search("passw|pwd", query, re.IGNORECASE)
            problem = f"; {_ESCAPES}" if may_be_password else f" {written!r}"
            raise _invalid(subject, f"has an unknown option{problem}: use {', '.join(_OPTIONS)}")
        options |= {key: value} if value or key in _FLAGS else {}
    for key, value in options.items():
        pattern, expected = _OPTIONS[key]
        if not re.fullmatch(pattern, value, re.IGNORECASE):
            raise _invalid(subject, f"has an invalid {key}: give {expected}")
    return options


def _choose_tls_mode(subject: str, options: Mapping[str, str]) -> str:
    """Return the strictest mode that any option requests."""
    flags = {key: options[key].lower() in _TRUE for key in _FLAGS if key in options}
    mode = options.get("ssl_mode", "").upper()
    has_ca = "ssl_ca" in options
    verifies_chain = flags.get("ssl_verify_cert", has_ca)
    requested = {
        "VERIFY_IDENTITY": flags.get("ssl_verify_identity", has_ca and verifies_chain and not mode),
        "VERIFY_CA": verifies_chain,
        "REQUIRED": flags.get("ssl") or options.keys() & {"ssl_ca", "ssl_cert", "ssl_key"},
    }
    chosen = next((name for name, is_on in requested.items() if is_on or name == mode), "DISABLED")
    is_disabled = mode == "DISABLED" or flags.get("ssl_disabled") or flags.get("ssl") is False
    if is_disabled and chosen != "DISABLED":
        raise _invalid(subject, "both enables and disables TLS: remove one of the options")
    return chosen


def _invalid(subject: str, problem: str) -> ConfigurationError:
    return ConfigurationError(f"{subject} {problem}, as in mysql://app@db3.example:3306/stock")
