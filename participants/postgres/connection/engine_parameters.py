"""Find the libpq parameters with which an engine on asyncpg or psycopg2 would connect.

The participant needs them to open its own psycopg connections to the same server, for example for
phase two and recovery.

They include asyncpg's `ssl`, `server_settings`, `timeout` and a callable `password`. An
`SSLContext` contributes only its verification mode and authorities. An engine with an
`async_creator` needs the full URL too.
"""

from __future__ import annotations

import shutil
import ssl
import tempfile
import weakref
from collections.abc import Mapping
from inspect import isawaitable
from pathlib import Path
from typing import Any

from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import Engine

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.urls.postgresql import parse_address

from ...orm.sqlalchemy.connect_arguments import fetch_connect_arguments


class EngineParameters:
    """The connection parameters of an engine, or of an AsyncEngine's inner one."""

    def __init__(self, name: str, engine: Engine) -> None:
        self._name = name
        self._engine = engine
        self._trust = TrustStore()

    def from_url(self) -> dict[str, object]:
        """Return the parameters that the engine's URL alone gives."""
        _, arguments = self._engine.dialect.create_connect_args(self._engine.url)
        return self._translate(dict(arguments))

    async def fetch(self) -> dict[str, object]:
        """Return the current parameters. Errors of the engine's creator and listeners propagate."""
        arguments = await fetch_connect_arguments(self._engine, self._read_arguments)
        password = arguments.get("password")
        if callable(password):
            password = password()
            arguments["password"] = await password if isawaitable(password) else password
        return self._translate(arguments)

    def _read_arguments(self, raw: Any) -> dict[str, Any]:
        if not self._engine.dialect.is_async:
            return {**raw.info.dsn_parameters, "password": raw.info.password}
        url = self._engine.url
        if not (url.host or url.database or url.query):
            raise ConfigurationError(
                f"participant {self._name!r}: its engine has its own creator, and asyncpg does not "
                "reveal where that connects. Fix: give the engine the full url as well, or create "
                "the participant with a url and enlist the engine's sessions"
            )
        return dict(self._engine.dialect.create_connect_args(url)[1])

    def _translate(self, arguments: dict[str, Any]) -> dict[str, object]:
        if self._engine.dialect.is_async:
            return to_libpq(self._name, arguments, self._trust)
        parameters: dict[str, object] = dict(conninfo_to_dict(arguments.pop("dsn", "")))
        if "database" in arguments:  # psycopg2's alias
            arguments["dbname"] = arguments.pop("database")
        return parameters | arguments


_UNCHANGED = ("user", "password", "passfile", "service", "target_session_attrs", "krbsrvname")


class TrustStore:
    """Files with the certificate authorities of SSL contexts, since libpq reads only files."""

    def __init__(self) -> None:
        self._directory: Path | None = None

    def export(self, context: ssl.SSLContext) -> str:
        """Return a value for `sslrootcert` that trusts the context's authorities."""
        certificates = context.get_ca_certs(binary_form=True)
        if not certificates:  # a context loads those of a directory only on demand
            return ssl.get_default_verify_paths().cafile or "system"
        if self._directory is None or not self._directory.is_dir():  # a forked child may remove it
            self._directory = Path(tempfile.mkdtemp(prefix="syncpoint-"))
            weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)
        text = "".join(map(ssl.DER_cert_to_PEM_cert, certificates))
        path = self._directory / f"{abs(hash(text)):x}.pem"
        if not path.exists():
            path.write_text(text, "ascii")
        return str(path)


def to_libpq(name: str, arguments: Mapping[str, Any], trust: TrustStore) -> dict[str, object]:
    """Return libpq's parameters for the same server, role, encryption and settings.

    A callable password must have been resolved. Arguments that concern only asyncpg are dropped.
    """
    given = {key: value for key, value in arguments.items() if value is not None}
    parameters: dict[str, object] = {}
    if "dsn" in given:
        subject = f"participant {name!r}: the dsn of its engine"
        parameters |= parse_address(given["dsn"], subject=subject, example="postgresql://db/shop")
    parameters |= {key: given[key] for key in _UNCHANGED if key in given}
    for key in ("host", "port"):
        if key in given:
            values = given[key] if isinstance(given[key], list | tuple) else [given[key]]
            parameters[key] = ",".join(map(str, values))
    if "database" in given:
        parameters["dbname"] = given["database"]
    if "timeout" in given:
        parameters["connect_timeout"] = max(2, round(float(given["timeout"])))
    if given.get("direct_tls"):
        parameters["sslnegotiation"] = "direct"
    if "ssl" in given:
        parameters |= _translate_ssl(given["ssl"], trust)
    return parameters | _translate_settings(given.get("server_settings", {}))


def _translate_ssl(value: object, trust: TrustStore) -> dict[str, object]:
    if value is True:
        value = ssl.create_default_context()
    if not isinstance(value, ssl.SSLContext):
        mode = getattr(value, "name", value) or "disable"  # a string, or asyncpg's enumeration
        return {"sslmode": "disable" if value is False else str(mode).replace("_", "-")}
    if value.verify_mode == ssl.CERT_NONE:
        return {"sslmode": "require"}
    mode = "verify-full" if value.check_hostname else "verify-ca"
    return {"sslmode": mode, "sslrootcert": trust.export(value)}


def _translate_settings(settings: Mapping[str, str]) -> dict[str, object]:
    """Return `options` for server settings, except those that libpq has parameters for."""
    others = dict(settings)
    parameters: dict[str, object] = {}
    if "application_name" in others:
        parameters["application_name"] = others.pop("application_name")
    options = [others.pop("options")] if "options" in others else []
    for key, value in others.items():
        escaped = str(value).replace("\\", "\\\\").replace(" ", "\\ ")
        options.append(f"-c {key}={escaped}")
    return parameters | ({"options": " ".join(options)} if options else {})
