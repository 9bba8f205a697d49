"""Parse PostgreSQL addresses: libpq URLs, SQLAlchemy URLs and libpq `key=value` strings.

A URL with a `+driver` follows SQLAlchemy's rules where they differ from libpq's: `+` in the query
is a space, empty options are ignored, repeated hosts and ports form a list, one port applies to
all hosts, a user may contain `@`, and a password may contain `/` and a `%` that begins no escape.

libpq's own parser quotes passwords in its errors. The messages here quote nothing that may be part
of a password, and they are raised outside `except` blocks, so that they have no `__context__`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from functools import cache
from urllib.parse import quote, unquote, urlencode

from ..errors import ConfigurationError, install_command
from ..passwords import SECRET_OPTIONS, names_password

SCHEMES = ("postgresql", "postgres")

_SCHEME = re.compile(r"(?P<name>[A-Za-z][A-Za-z0-9.-]*)(?P<driver>\+\w+)?://")
_KEYWORD_START = re.compile(r"\w+\s*=")
_KEYWORD = re.compile(
    r"(?P<key>[^\s=]+)\s*=\s*+(?:'(?P<quoted>(?:\\.|[^'\\])*+)'|(?!')(?P<bare>(?:\\.|\S)*+))\s*",
    re.DOTALL | re.ASCII,
)
_HOST = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<name>[^:\[]*))(?::(?P<port>.*))?", re.DOTALL)
_HOST_AND_PORT = re.compile(r"(?:\[[^\]]+\](?::\d*)?|[^:]*:\d+)")
_SERVERS = re.compile(r"(?:(?:\[[^\]]+\]|[^:,\[]*+)(?::\d*+)?(?:,|\Z))++")
_LOGIN_WITH_DOMAIN = re.compile(r"(?P<login>[^:/?@]+@[^:/?@]+:[^/?@]*)@(?P<rest>.*)", re.DOTALL)
_STRAY_PERCENT = re.compile(r"%(?![0-9A-Fa-f]{2})")
_FORM_ENCODED_OPTIONS = re.compile(r"-c\+\S*|-\S*\+-[c-]\S*")
_EMBEDDED_LOGIN = re.compile(r"://|(?:password|pwd)\s*=", re.IGNORECASE)
_UNPRINTABLE = re.compile(r"[\x00\ud800-\udfff]")
_SOCKET_FILE = re.compile(r"(?P<directory>.+)/\.s\.PGSQL\.(?P<port>\d+)")
_FREE_TEXT_OPTIONS = SECRET_OPTIONS | {
    "options", "application_name", "fallback_application_name", "oauth_issuer", "oauth_scope",
}  # fmt: skip
_TRUE = ("true", "1", "on", "yes")
_FALSE = ("false", "0", "off", "no")

_CLIENT_OPTIONS = frozenset({
    "async_fallback", "command_timeout", "max_cacheable_statement_size",
    "max_cached_statement_lifetime", "pgbouncer", "prepare_threshold",
    "prepared_statement_cache_size", "prepared_statement_name_func", "statement_cache_size",
})  # fmt: skip
"""Options that tune the application's own driver. They are ignored."""
_TRANSLATED_OPTIONS = frozenset(
    {"database", "direct_tls", "requiressl", "ssl", "timeout", "unix_sock"}
)

_UNESCAPED = (
    "contains an unescaped reserved character: in user and password write @ as %40, / as %2F, "
    "? as %3F, # as %23, & as %26 and % as %25, and give the login once, before the first host"
)


class _AddressError(Exception):
    """A problem with an address, phrased to follow its name in a sentence."""


def is_keyword_string(text: str) -> bool:
    """Return whether the text is in libpq's `key=value` form."""
    return _KEYWORD_START.match(text.lstrip()) is not None


def parse_address(
    text: str,
    *,
    subject: str,
    example: str,
    extra_options: Collection[str] = (),
    schemes: Collection[str] = SCHEMES,
) -> dict[str, str]:
    """Parse an address into libpq's connection parameters.

    Args:
        text: A URL or a `key=value` string, as `read_url` returns it.
        subject: The name of the address in error messages, such as "the log's URL".
        example: A valid address for error messages.
        extra_options: Options that the caller accepts in addition to libpq's.
        schemes: The accepted schemes.

    Raises:
        ConfigurationError: The address is invalid. The message never contains a password.
    """
    known = {*libpq_options(), *extra_options}
    text = text.strip()
    try:
        if is_keyword_string(text):
            parameters = _parse_keywords(text, known)
        else:
            parameters = _parse_url(text, known, schemes)
        return _validate(_translate(parameters))
    except _AddressError as error:
        problem = str(error)
    raise ConfigurationError(f"{subject} {problem}, as in {example}")


def format_url(parameters: Mapping[str, str]) -> str:
    """Return a URL that `parse_address` parses into `parameters`. It includes the password."""
    return f"postgresql://?{urlencode(parameters, quote_via=quote)}"


def format_conninfo(parameters: Mapping[str, object]) -> str:
    """Return the `key=value` string for libpq. It includes the password."""
    from psycopg.conninfo import make_conninfo

    return make_conninfo("", **{key: str(parameters[key]) for key in sorted(parameters)})


def list_servers(parameters: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the host and the port of each server. Either is empty if libpq's default applies."""
    hosts = (parameters.get("host") or parameters.get("hostaddr") or "").split(",")
    ports = parameters.get("port", "").split(",")
    ports += [ports[-1]] * (len(hosts) - len(ports))
    return list(zip(hosts, ports, strict=False))


@cache
def libpq_options() -> frozenset[str]:
    """Return the names of the connection parameters that the installed libpq knows."""
    try:
        from psycopg.pq import Conninfo
    except ImportError as error:
        raise ConfigurationError(
            f"PostgreSQL needs one more package: {install_command('postgres')}"
        ) from error
    return frozenset(option.keyword.decode() for option in Conninfo.get_defaults())


def _parse_keywords(text: str, known: Collection[str]) -> dict[str, str]:
    parameters = {}
    position = 0
    quoting = "put a value with spaces in single quotes, and write ' as \\' and \\ as \\\\"
    while position < len(text):
        match = _KEYWORD.match(text, position)
        if match is None:
            raise _AddressError(f"is malformed: write key=value pairs, {quoting}; or give a URL")
        if not _is_option(match["key"], known):
            raise _unknown_option(match["key"], text[:position], known, f"{quoting}; or give a URL")
        value = match["bare"] if match["quoted"] is None else match["quoted"]
        parameters[match["key"]] = re.sub(r"\\(.?)", r"\1", value, flags=re.DOTALL)
        position = match.end()
    return parameters


def _parse_url(text: str, known: Collection[str], schemes: Collection[str]) -> dict[str, str]:
    scheme = _SCHEME.match(text)
    expected = f"{next(iter(schemes))}://"
    if scheme is None:
        raise _AddressError(f"is malformed: begin it with {expected}, without quotes around it")
    if scheme["name"].lower() not in schemes:
        raise _AddressError(f"begins with {scheme[0]} and not with {expected}")
    has_driver = scheme["driver"] is not None
    login, rest = _split_login(text[scheme.end() :], known, has_driver)
    target, _, query = rest.partition("?")
    if "@" in target:
        raise _AddressError(_UNESCAPED)
    servers, _, database = target.partition("/")
    user, _, password = login.partition(":")
    parts = {"user": user, "password": password, "dbname": database}
    parts |= _split_servers(servers.split(","))
    if has_driver and "," not in parts["port"].lstrip(","):
        parts["port"] = parts["port"].lstrip(",")
    parameters = {key: _decode(value, has_driver) for key, value in parts.items() if value}
    return parameters | _parse_query(query, known, has_driver)


def _split_login(text: str, known: Collection[str], has_driver: bool) -> tuple[str, str]:
    """Split the text after the scheme at the `@` that ends the login, if there is one."""
    if has_driver and (match := _LOGIN_WITH_DOMAIN.fullmatch(text)):
        return match["login"], match["rest"]
    login, separator, rest = text.partition("@")
    option = re.search(r"\?(\w+)=", login)
    is_in_query = (
        option is not None
        and _is_option(option[1], known)
        and _SERVERS.fullmatch(re.split("[/?]", login)[0]) is not None
    )
    is_in_path = "/" in (login.partition(":")[0] if has_driver else login)
    return ("", text) if not separator or is_in_query or is_in_path else (login, rest)


def _split_servers(servers: list[str]) -> dict[str, str]:
    """Convert `host:port` items to libpq's parallel lists of hosts and ports."""
    hosts = []
    ports = []
    for server in servers:
        match = _HOST.fullmatch(server.strip())
        if match is None:
            raise _AddressError("has a malformed host: write host:port, or [address]:port for IPv6")
        hosts.append(match["ipv6"] or match["name"])
        ports.append(match["port"] or "")
    return {"host": ",".join(hosts), "port": ",".join(ports)}


def _parse_query(query: str, known: Collection[str], has_driver: bool) -> dict[str, str]:
    values: dict[str, list[str]] = {}
    for item in re.finditer(r"[^&]+", query):
        key, separator, value = item[0].partition("=")
        key = unquote(key).strip()
        if not separator or not _is_option(key, known):
            if "@" in query[item.start() :] and not names_password(key):
                raise _AddressError(_UNESCAPED)
            hint = "write each option as name=value, and & in a password as %26"
            raise _unknown_option(key if separator else "", query[: item.start()], known, hint)
        # "-c+name=value" can only be form encoding, since the server rejects it literally.
        if has_driver or (key == "options" and _FORM_ENCODED_OPTIONS.fullmatch(value)):
            value = value.replace("+", " ")
        if value or not has_driver or key not in libpq_options():
            values[key] = values.pop(key, [])  # the last position counts among synonyms
            values[key].append(unquote(value, errors="surrogateescape"))
    parameters = {key: items[-1] for key, items in values.items()}
    return parameters | _merge_servers(values.get("host", []), values.get("port", []), has_driver)


def _merge_servers(hosts: list[str], ports: list[str], has_driver: bool) -> dict[str, str]:
    """Return the lists that repeated `host` and `port` options form, if they are SQLAlchemy's.

    For libpq the last option wins, and a colon in a socket directory is part of its name.
    """
    servers = ",".join(hosts).split(",")
    is_list = has_driver and len(hosts) > 1
    has_ports = any(
        _HOST_AND_PORT.fullmatch(server) and (is_list or not server.startswith(("/", "@")))
        for server in servers
    )
    if not has_driver and not has_ports:
        return {}
    merged = _split_servers(servers) if has_ports else {"host": ",".join(hosts)}
    return {key: value for key, value in ({"port": ",".join(ports)} | merged).items() if value}


def _decode(text: str, has_driver: bool) -> str:
    if not has_driver and _STRAY_PERCENT.search(text):
        raise _AddressError(_UNESCAPED)
    return unquote(text, errors="surrogateescape")


def _is_option(key: str, known: Collection[str]) -> bool:
    return key in known or key in _CLIENT_OPTIONS or key in _TRANSLATED_OPTIONS


def _unknown_option(key: str, preceding: str, known: Collection[str], hint: str) -> _AddressError:
    """Return the error for an unknown option, which is named unless it may continue a password."""
    if names_password(preceding) or not key.isidentifier():
        return _AddressError(f"has an unknown or malformed option: {hint}")
    matches = get_close_matches(key.lower(), sorted(known), 1)
    fix = f"write {matches[0]!r} or remove it" if matches else "use only the options of libpq"
    return _AddressError(f"has the unknown option {key!r}: {fix}")


def _translate(parameters: Mapping[str, str]) -> dict[str, str]:
    """Replace the options of other drivers by those of libpq. The last one given wins."""
    result: dict[str, str] = {}
    for key, value in parameters.items():
        if key in _TRANSLATED_OPTIONS:
            result |= _translate_option(key, value)
        elif key not in _CLIENT_OPTIONS:
            result[key] = value
    return result


def _translate_option(key: str, value: str) -> dict[str, str]:
    word = value.lower()
    match key:
        case "database":
            return {"dbname": value}
        case "direct_tls":
            is_supported = "sslnegotiation" in libpq_options()
            return {"sslnegotiation": "direct"} if word in _TRUE and is_supported else {}
        case "requiressl":
            return {"sslmode": "require" if word.startswith("1") else "prefer"}
        case "ssl":
            if word in _TRUE:
                return {"sslmode": "require"}
            return {"sslmode": "disable" if word in _FALSE else word.replace("_", "-")}
        case "timeout":
            if re.fullmatch(r"[0-9]{1,9}(\.[0-9]*)?", value) is None:
                raise _AddressError("has a timeout that is not a number: give seconds, or omit it")
            return {"connect_timeout": str(math.ceil(float(value)))}
        case _:
            socket = _SOCKET_FILE.fullmatch(value)
            return {"host": socket[1], "port": socket[2]} if socket else {"host": value}


def _validate(parameters: dict[str, str]) -> dict[str, str]:
    for key, value in parameters.items():
        if _UNPRINTABLE.search(value):
            raise _AddressError("contains a NUL or bytes that are not UTF-8: write % as %25")
        if key not in _FREE_TEXT_OPTIONS and _EMBEDDED_LOGIN.search(value):
            raise _AddressError(
                f"has a URL or a password inside its {key}: separate key=value pairs with spaces, "
                "or begin the options of a URL with ? and join them with &"
            )
    for port in map(str.strip, parameters.get("port", "").split(",")):
        if port and not (re.fullmatch(r"\+?[0-9]{1,9}", port) and 0 < int(port) < 65536):
            raise _AddressError(
                "has a port that is not a number from 1 to 65535: write user:password@host:port"
            )
    if any("@" in host[1:] and host[0] != "/" for host, _ in list_servers(parameters)):
        raise _AddressError("has a login inside its host: give user and password separately")
    return parameters
