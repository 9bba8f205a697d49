"""Read a URL from the forms in which applications keep it.

Text may refer to the environment with `${NAME}` and `${NAME:-default}`. The objects of SQLAlchemy
and pydantic are converted without importing those packages.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Protocol
from urllib.parse import quote, urlencode

from ..errors import ConfigurationError
from ..passwords import names_password

# A default may contain two more levels of references.
_DEFAULT = r"(?:[^{}]|\{(?:[^{}]|\{[^{}]*+\})*+\})*+"
_REFERENCE = re.compile(rf"\$\{{(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?::-(?P<default>{_DEFAULT}))?\}}")
_URL_PASSWORD = re.compile(r"\s*[\w+]+://[^:/]*:(?P<value>(?:(?!\?\w+=)[^@])*)@")
_QUERY_PASSWORD = re.compile(r"[?&](?:ssl)?password=(?P<value>[^&]*)")
_KEYWORD_PASSWORD = re.compile(
    r"(?<!\S)(?:ssl)?password\s*=\s*(')?(?P<value>(?(1)(?:\\.|[^'\\])*|(?:\\.|\S)*))", re.DOTALL
)
_APPLICATION_NAME = re.compile(r"application_name\s*=[^\s&]*\Z")
_STRAY_PERCENT = re.compile(r"%(?![0-9A-Fa-f]{2})")


class ExpandedText(str):
    """Text whose variables have been substituted, so that any remaining `${` is literal."""

    __slots__ = ()


def mark_expanded(text: str) -> str:
    """Return the text in a form that `expand_variables` leaves unchanged."""
    return ExpandedText(text) if "${" in text else text


def expand_variables(
    text: str, environ: Mapping[str, str], subject: str, *, literal_passwords: bool = False
) -> str:
    """Substitute the references in `text`. A default applies if its variable is unset or empty.

    Substituted text is not expanded again, and `%24` in a URL is a literal `$`.

    Args:
        text: A setting, a URL or a connection string.
        environ: The environment.
        subject: The name of the text in error messages.
        literal_passwords: Substitute in a password only if one reference is the whole password.
            Python arguments need this, because generated passwords may contain `${`.

    Raises:
        ConfigurationError: A variable without a default is not set.
    """
    if isinstance(text, ExpandedText) or "${" not in text:
        return text
    # Blank the references, so that the delimiters in their defaults do not count.
    outline = _REFERENCE.sub(lambda match: "x" * len(match[0]), text)
    is_url = re.match(r"\s*[\w+]+://", outline) is not None
    if is_url:
        matches = [_URL_PASSWORD.match(outline), *_QUERY_PASSWORD.finditer(outline.rstrip())]
    else:
        matches = [*_KEYWORD_PASSWORD.finditer(outline)]
    passwords = [match.span("value") for match in matches if match]

    def substitute(match: re.Match[str]) -> str:
        start, end = match.span()
        in_password = any(first <= start < last for first, last in passwords)
        in_part = in_password and (start, end) not in passwords
        if in_part and literal_passwords:
            return match[0]
        value = environ.get(match["name"])
        if not value and match["default"] is not None:
            value = expand_variables(
                match["default"], environ, subject, literal_passwords=literal_passwords
            )
        if value is not None:
            return _escape(value) if in_password and is_url else value
        if literal_passwords and _APPLICATION_NAME.search(outline, 0, start):
            return match[0]
        if in_part or (not in_password and _may_be_in_password(outline[:start], outline[end:])):
            raise ConfigurationError(
                f"{subject}: a variable in or near the password is not set: set it, or write a "
                "literal $ in a URL as %24"
            )
        fix = f"give a default, as in ${{{match['name']}:-value}}"
        if in_password:
            fix = "write a literal $ in a URL as %24"
        raise ConfigurationError(
            f"{subject}: the environment has no variable {match['name']}: set it, or {fix}"
        )

    return mark_expanded(_REFERENCE.sub(substitute, text))


def _may_be_in_password(before: str, after: str) -> bool:
    """Return whether the text between `before` and `after` may be part of a malformed password."""
    if "@" in after and ":" in re.sub(r"^\s*[\w+]+://", "", before):
        return True
    return "=" in before and names_password(before) and re.search(r"[\s&]\w+=\Z", before) is None


def _escape(password: str) -> str:
    """Percent-encode a password for a URL, and keep the escapes that it already has."""
    return quote(_STRAY_PERCENT.sub("%25", password), safe="%", errors="surrogateescape")


class SQLAlchemyURL(Protocol):
    """A `sqlalchemy.URL`."""

    def render_as_string(self, hide_password: bool = ...) -> str:
        """Return the URL as text."""


class PydanticURL(Protocol):
    """A pydantic URL, such as `PostgresDsn`."""

    def unicode_string(self) -> str:
        """Return the URL as text."""


class SecretURL(Protocol):
    """A pydantic `SecretStr`, or a `Secret` that holds a URL."""

    def get_secret_value(self) -> str | PydanticURL:
        """Return the URL."""


type URLSource = str | SQLAlchemyURL | PydanticURL | SecretURL
"""A URL or a libpq connection string, or an object that holds one."""


def read_url(source: object, environ: Mapping[str, str], subject: str) -> str | None:
    """Return the text of a URL, with variables such as `${NAME}` substituted.

    Args:
        source: A `URLSource`.
        environ: The variables, usually `os.environ`.
        subject: The owner of the URL, for error messages.

    Returns:
        The text, including any password, or None if `source` is not a `URLSource`.

    Raises:
        ConfigurationError: A variable is not set. The message begins with `subject`.
    """
    if isinstance(source, type):
        return None
    if hasattr(source, "get_secret_value"):
        source = source.get_secret_value()
    if hasattr(source, "render_as_string"):
        return _render_sqlalchemy_url(source)
    if hasattr(source, "unicode_string"):
        source = str(source)
    if not isinstance(source, str):
        return None
    return expand_variables(source, environ, subject, literal_passwords=True)


def _render_sqlalchemy_url(url: Any) -> str:
    """Render a URL from its fields.

    `str()` masks the password. `render_as_string` writes spaces in the query as `+`, and does not
    escape a socket directory that is given as the host.
    """
    if url.get_backend_name() == "sqlite":
        return str(url)
    scheme = url.drivername
    if scheme in ("postgresql", "postgres"):
        scheme += "+psycopg"  # a driver selects SQLAlchemy's rules for hosts and ports
    login = quote(url.username or "", safe="")
    if url.password is not None:
        login += f":{quote(str(url.password), safe='')}"
    host = url.host or ""
    host = f"[{host}]" if host.count(":") > 1 and "," not in host else quote(host, safe=",:")
    port = "" if url.port is None else f":{url.port}"
    query = urlencode(url.query, doseq=True, quote_via=quote)
    return (
        f"{scheme}://{login}{'@' if login else ''}{host}{port}"
        f"/{quote(url.database or '')}{'?' if query else ''}{query}"
    )
