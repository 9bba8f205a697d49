"""The URL of a log in PostgreSQL: its database, schema and failover mode."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

import msgspec

from ...errors import ConfigurationError
from ...extras import install_command

EXAMPLE = "postgresql://log:password@db.example/shop"
DEFAULT_SCHEMA = "syncpoint"
LOSSLESS = "lossless"

_SCHEME = re.compile(r"postgres(?:ql)?://")
_NAME = re.compile(r"[a-z_][a-z0-9_]{0,62}")

# Detect a vanished server within seconds. Options in the URL take precedence.
_DEFAULTS: dict[str, Any] = {
    "application_name": "syncpoint log",
    "connect_timeout": 2,
    "keepalives": 1,
    "keepalives_idle": 5,
    "keepalives_interval": 2,
    "keepalives_count": 2,
    "tcp_user_timeout": 5_000,
}


class PostgresURL(msgspec.Struct, frozen=True):
    """A parsed PostgreSQL log URL.

    Attributes:
        conninfo: The libpq connection string, which may contain a password.
        display: The URL without credentials, which `str()` returns.
        lossless: True if a failover promotes only a standby that has every decision.
    """

    conninfo: str
    display: str
    schema: str = DEFAULT_SCHEMA
    lossless: bool = False

    @classmethod
    def parse(cls, url: str) -> PostgresURL:
        """Parse a libpq URL that may also have the options `schema=` and `failover=lossless`.

        Raises `ConfigurationError` with the cause and the fix, never with the password.
        """
        url = url.strip()
        if _SCHEME.match(url) is None:
            raise ConfigurationError(f"a URL of PostgreSQL begins with postgresql://: {EXAMPLE}")
        try:
            import psycopg
            from psycopg.conninfo import conninfo_to_dict, make_conninfo
        except ImportError as error:
            raise ConfigurationError(
                f"a log in PostgreSQL needs one more package: {install_command('postgres')}"
            ) from error
        target, _, query = url.partition("?")
        # Unlike in a form, libpq reads "+" literally and needs %20 for a space.
        options = dict(parse_qsl(query.replace("+", "%2B"), keep_blank_values=True))
        schema = options.pop("schema", DEFAULT_SCHEMA)
        failover = options.pop("failover", "")
        if _NAME.fullmatch(schema) is None:
            raise ConfigurationError(
                f"schema in the log's URL is {schema!r}: use only lower-case letters, digits and _"
            )
        if failover not in ("", LOSSLESS):
            raise ConfigurationError(
                f"failover in the log's URL is {failover!r}: the only valid value is "
                f"{LOSSLESS!r}, for a cluster that promotes only synchronous standbys"
            )
        authority, _, database = target.partition("://")[2].partition("/")
        if authority.count("@") > 1 or "@" in database:
            # Part of a password would be taken for the host or the database, and shown.
            raise ConfigurationError(
                "the log's URL contains an unescaped reserved character: in user and password "
                "write @ as %40, / as %2F, ? as %3F, # as %23"
            )
        try:
            query = urlencode(options, quote_via=quote)
            params = conninfo_to_dict(f"{target}?{query}" if options else target)
            if "," in str(params.get("host", "")):
                params.setdefault("target_session_attrs", "read-write")
            conninfo = make_conninfo("", **{**_DEFAULTS, **params})
            invalid_ports = [
                port for port in str(params.get("port", "")).split(",") if not _is_port(port)
            ]
        except psycopg.Error as error:
            # The whole message may quote the URL, and so its password.
            cause = str(error).partition(":")[0].partition('"')[0].strip()
            raise ConfigurationError(
                f"the log's URL is malformed ({cause}): expected something like {EXAMPLE}"
            ) from None
        if invalid_ports:
            raise ConfigurationError(
                "the log's URL has a port that is not a number from 1 to 65535: expected "
                f"something like {EXAMPLE}"
            )
        return cls(conninfo, _format_url(params, schema), schema, failover == LOSSLESS)

    def __str__(self) -> str:
        return self.display

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self}>"


def _is_port(text: str) -> bool:
    """Return whether `text` is a port number, or empty for the default port."""
    return not text or (text.isdecimal() and 0 < int(text) < 65536)


def _format_url(params: dict[str, Any], schema: str) -> str:
    hosts = str(params.get("host") or params.get("hostaddr") or "local").split(",")
    ports = str(params.get("port") or "").split(",")
    ports += [ports[-1]] * (len(hosts) - len(ports))
    pairs = zip(hosts, ports, strict=False)
    addresses = ",".join(f"{host}:{port}" if port else host for host, port in pairs)
    database = f"/{params['dbname']}" if params.get("dbname") else ""
    return f"postgresql://{addresses}{database}" + (
        "" if schema == DEFAULT_SCHEMA else f"?schema={schema}"
    )
