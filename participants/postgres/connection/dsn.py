"""A validated connection string that never displays its password."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import Conninfo

from syncpoint.coordinator.errors import ConfigurationError, one_line

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")

# Detect a dead peer after about 30 seconds instead of libpq's two hours. Values in the connection
# string take precedence.
_DEFAULTS: dict[str, Any] = {
    "connect_timeout": 10,
    "keepalives": 1,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
    "tcp_user_timeout": 30_000,
    "application_name": "syncpoint",
}


class PostgresDSN:
    """A validated connection string. `conninfo` is for libpq; `str()` is host:port/database."""

    def __init__(self, name: str, url: str) -> None:
        example = "postgresql://app@db1.example:5432/accounts"
        if not isinstance(url, str) or not url.strip():
            raise ConfigurationError(f"participant {name!r}: expected a url such as {example}")
        scheme = _SCHEME.match(url)
        if scheme is not None and scheme[1] not in ("postgresql", "postgres"):
            raise ConfigurationError(
                f"participant {name!r}: the url begins with {scheme[0]} and not with "
                f"postgresql://; expected something like {example}"
            )
        if scheme is not None and _has_unescaped_delimiter(url[scheme.end() :]):
            raise ConfigurationError(
                f"participant {name!r}: expected a url such as {example}, where a password has %40 "
                "for @, %2F for /, %3A for : and %3F for ?"
            )
        try:
            options = conninfo_to_dict(url)
            self.conninfo = make_conninfo("", **{**_DEFAULTS, **options})
        except psycopg.Error as error:
            # The full message may quote the string, including its password.
            problem = str(error).partition(":")[0].partition('"')[0].strip()
            raise ConfigurationError(
                f"participant {name!r}: the connection string is malformed ({problem}); expected "
                f"something like {example}"
            ) from None
        self._password = str(options.get("password") or "")
        self._host = str(
            options.get("host") or options.get("hostaddr") or os.environ.get("PGHOST", "")
        )
        self._port = str(options.get("port") or os.environ.get("PGPORT", "5432"))
        self._database = str(options.get("dbname") or os.environ.get("PGDATABASE", ""))

    @property
    def address(self) -> tuple[str, str]:
        """Host and port."""
        return self._host, self._port

    @classmethod
    def from_parameters(cls, name: str, parameters: Mapping[str, object]) -> PostgresDSN:
        """Create a DSN from connection parameters, ignoring those that libpq does not know."""
        known = {option.keyword.decode() for option in Conninfo.get_defaults()}
        options: dict[str, Any] = {"application_name": _DEFAULTS["application_name"]}
        options |= {key: value for key, value in parameters.items() if key in known}
        return cls(name, make_conninfo("", **options))

    def redact(self, message: str) -> str:
        """Return the message on one line, with the password masked."""
        line = one_line(message)
        return line.replace(self._password, "***") if self._password else line

    def __str__(self) -> str:
        hosts = self._host.split(",")
        ports = self._port.split(",")
        ports += [ports[-1]] * (len(hosts) - len(ports))
        addresses = ",".join(
            f"{host or 'local'}:{port}" for host, port in zip(hosts, ports, strict=False)
        )
        return f"{addresses}/{self._database}" if self._database else addresses

    def __repr__(self) -> str:
        return f"<Location {self}>"


def _has_unescaped_delimiter(rest: str) -> bool:
    """Return True if part of a password would be parsed, and shown, as the host or database."""
    authority, _, database = rest.partition("?")[0].partition("/")
    return authority.count("@") > 1 or "@" in database
