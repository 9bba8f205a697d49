"""A validated connection string that never displays its password."""

from __future__ import annotations

import os
from collections.abc import Mapping

from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.passwords import SECRET_OPTIONS, mask_passwords
from syncpoint.coordinator.urls.postgresql import (
    format_conninfo,
    libpq_options,
    list_servers,
    parse_address,
)
from syncpoint.coordinator.urls.sources import URLSource, mark_expanded, read_url

_EXAMPLE = "postgresql://app@db1.example:5432/accounts"

# Detect a dead peer after about 30 seconds instead of libpq's two hours. Values in the connection
# string take precedence.
_DEFAULTS: dict[str, object] = {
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

    def __init__(self, name: str, url: URLSource) -> None:
        text = read_url(url, os.environ, f"participant {name!r}")
        if text is None or not text.strip():
            raise ConfigurationError(f"participant {name!r}: expected a url such as {_EXAMPLE}")
        options = parse_address(text, subject=f"participant {name!r}: the url", example=_EXAMPLE)
        self.conninfo = format_conninfo(_DEFAULTS | options)
        self._passwords = [value for key, value in options.items() if key in SECRET_OPTIONS]
        self._host = str(
            options.get("host") or options.get("hostaddr") or os.environ.get("PGHOST", "")
        )
        self._port = str(options.get("port") or os.environ.get("PGPORT", "5432"))
        self.database = str(options.get("dbname") or os.environ.get("PGDATABASE", ""))

    @property
    def address(self) -> tuple[str, str]:
        """Host and port."""
        return self._host, self._port

    @classmethod
    def from_parameters(cls, name: str, parameters: Mapping[str, object]) -> PostgresDSN:
        """Create a DSN from connection parameters, ignoring those that libpq does not know."""
        options = {"application_name": _DEFAULTS["application_name"]} | {
            key: value
            for key, value in parameters.items()
            if key in libpq_options() and value is not None
        }
        return cls(name, mark_expanded(format_conninfo(options)))

    def redact(self, message: str) -> str:
        """Return the message on one line, with the passwords masked."""
        return mask_passwords(one_line(message), map(one_line, self._passwords))

    def __str__(self) -> str:
        servers = list_servers({"host": self._host, "port": self._port})
        addresses = ",".join(f"{host or 'local'}:{port or 5432}" for host, port in servers)
        return f"{addresses}/{self.database}" if self.database else addresses

    def __repr__(self) -> str:
        return f"<Location {self}>"
