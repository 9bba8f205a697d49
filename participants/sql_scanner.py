"""Classify PostgreSQL and MySQL statements by their tokens, in linear time and without I/O.

A dialect is SQLAlchemy's name for it. The scanner cannot see inside functions or views, so it lists
a query's calls for the caller to check on the server.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import lru_cache, wraps
from itertools import dropwhile
from typing import Any, NamedTuple, cast

MAX_SHORT_LENGTH = 10_000
MAX_CACHED_LENGTH = 1_000_000

_LETTER = r"A-Za-z_\x80-\U0010ffff"
# After a line break, a second literal continues the first and keeps its escapes.
_ESCAPE_STRING = r"(?:'(?:[^'\\]++|\\.?)*+'?(?:\s|--[^\n\r]*+)*+)++"
_PUNCTUATION = "-;(),.@%=<>+*/|&"
_COMMON = rf"""'[^']*+'?|"[^"]*+"?|%\(\w++\)s|@@|[{_PUNCTUATION}]"""
_POSTGRES = (
    rf"(?P<comment>--[^\n\r]*+)|(?P<nested>/\*)|[eE]{_ESCAPE_STRING}|{_COMMON}"
    rf"|(?P<tag>\$(?:[{_LETTER}][0-9{_LETTER}]*+)?\$).*?(?:(?P=tag)|\Z)|[{_LETTER}][0-9${_LETTER}]*+"
)
_MYSQL = (  # the contents of /*! ... */ may be code, and -- needs a space or a control character
    r"/\*M?!\d*+|(?P<comment>(?:#|--(?![^\x00-\x20\x7f]))[^\n]*+|/\*.*?(?:\*/|\Z))"
    rf"|`[^`]*+`?|{_COMMON}|[0-9${_LETTER}]++"
)
_MYSQL_ESCAPE_STRING = r"""'(?:[^'\\]++|\\.?)*+'?|"(?:[^"\\]++|\\.?)*+"?"""
_PLAIN_CODE = r"""[^-/'"`;@$#]++|"[^"\\]*+"|-(?!-)|/(?!\*)|\$(?=\d)"""
_COMMENTS = ("comment", "nested")
_COMMENT_DELIMITER = re.compile(r"/\*|\*/")
_ROW_CHANGES = frozenset(("insert", "update", "delete", "merge", "replace"))
_WRITES = _ROW_CHANGES | {"call", "do", "truncate", "create", "alter", "drop", "grant", "revoke"}
CONTROLS = frozenset(("set", "reset", "show", "lock", "savepoint", "release", "rollback"))
"""The commands that change no data."""
_QUERY_CONTROLS = CONTROLS | {"declare", "fetch", "move", "close", "describe", "explain"}
_KEYWORDS = frozenset(
    ("select", "distinct", "from", "on", "using", "where", "having", "union", "all", "as", "in",
     "and", "or", "not", "exists", "case", "when", "then", "else", "values")
)  # fmt: skip
"""Words that precede a parenthesis, and name a function only if they are quoted or qualified."""


class Effect(Enum):
    """What a text does, apart from the functions that it calls."""

    READS = auto()
    WRITES = auto()
    UNKNOWN = auto()


class Summary(NamedTuple):
    """The result of `scan`, which reads no further than the first write."""

    effect: Effect
    commands: tuple[str, ...]
    """The first word of each statement, in lowercase."""
    calls: frozenset[str] = frozenset()
    """The lowercase, unquoted names before a parenthesis in a query, including some keywords."""


def cache_by_text[Classifier: Callable[..., Any]](classify: Classifier) -> Classifier:
    """Cache a function whose first argument is SQL, for many short texts and a few long ones."""
    short = lru_cache(maxsize=1000)(classify)
    long = lru_cache(maxsize=8)(classify)

    @wraps(classify)
    def cached(text: str, *args: str) -> Any:
        if len(text) <= MAX_SHORT_LENGTH:
            return short(text, *args)
        return (long if len(text) <= MAX_CACHED_LENGTH else classify)(text, *args)

    return cast("Classifier", cached)


@lru_cache
def _compile(dialect: str, standard_strings: bool) -> re.Pattern[str]:
    is_mysql = dialect in ("mysql", "mariadb")
    pattern = _MYSQL if is_mysql else _POSTGRES
    if not standard_strings:
        pattern = f"{_MYSQL_ESCAPE_STRING if is_mysql else _ESCAPE_STRING}|{pattern}"
    return re.compile(pattern, re.DOTALL | re.ASCII)


@lru_cache
def _compile_plain(dialect: str, standard_strings: bool) -> re.Pattern[str]:
    literal = r"(?<![eE])'[^']*+'" if standard_strings else r"'(?:[^'\\]++|\\.)*+'"
    name = "|`[^`]*+`" if dialect in ("mysql", "mariadb") else ""
    return re.compile(f"(?:{literal}|{_PLAIN_CODE}{name})*+", re.DOTALL)


def is_plain_statement(text: str, dialect: str, *, standard_strings: bool) -> bool:
    """Return True if the text is certainly one statement, with no comment or `@` in its code.

    This is much faster than `split_statements` on a statement with many values.
    """
    return _compile_plain(dialect, standard_strings).fullmatch(text.rstrip("; \n")) is not None


def find_command(text: str, dialect: str) -> str:
    """Return the lowercase token after any leading comments and parentheses, or ""."""
    pattern = _compile(dialect, True)
    position = 0
    while match := pattern.search(text, position):
        if match.lastgroup not in _COMMENTS and match[0] != "(":
            return match[0].lower()
        position = _find_end(match)
    return ""


def split_statements(
    text: str, dialect: str, *, standard_strings: bool, is_brief: bool = False
) -> Iterator[list[str]]:
    """Yield the lowercase words, literals and common punctuation of each statement.

    With `standard_strings`, a backslash is an ordinary character in a plain literal. With
    `is_brief`, the last statement may be cut off after three tokens. The start of an executable
    comment is a token, because the server's version decides whether its contents run.
    """
    pattern = _compile(dialect, standard_strings)
    end = text.rfind(";") if is_brief else len(text)
    is_row_change = is_brief and end >= 0 and find_command(text, dialect) in _ROW_CHANGES
    if is_row_change and is_plain_statement(text, dialect, standard_strings=standard_strings):
        end = -1  # no statement follows its semicolons
    tokens: list[str] = []
    position = 0
    while (position <= end or len(tokens) < 3) and (match := pattern.search(text, position)):
        position = _find_end(match)
        if match[0] == ";":
            yield tokens
            tokens = []
        elif match.lastgroup not in _COMMENTS:
            tokens.append(match[0].lower())
    yield tokens


def strip_comments(text: str, *, in_bodies: bool = True) -> str:
    """Replace PostgreSQL's comments by spaces, by default also those in dollar-quoted bodies."""
    if "--" not in text and "/*" not in text:
        return text
    pattern = _compile("postgresql", True)
    parts: list[str] = []
    position = 0
    while match := pattern.search(text, position):
        token = " " if match.lastgroup in _COMMENTS else match[0]
        if in_bodies and (tag := match["tag"]):
            body = token.removeprefix(tag).removesuffix(tag)
            token = tag + strip_comments(body, in_bodies=False) + tag
        parts += text[position : match.start()], token
        position = _find_end(match)
    return "".join(parts) + text[position:]


def _find_end(match: re.Match[str]) -> int:
    """Return the position after a token, or after the nested comment that it opens."""
    if match.lastgroup != "nested":
        return match.end()
    depth = 1
    for delimiter in _COMMENT_DELIMITER.finditer(match.string, match.end()):
        depth += 1 if delimiter[0] == "/*" else -1
        if not depth:
            return delimiter.end()
    return len(match.string)


@cache_by_text
def scan(text: str, dialect: str, /) -> Summary:
    """Summarize a text. It counts as a read only if it is one in both modes for backslashes."""
    if (command := find_command(text, dialect)) in _WRITES:  # skips the values of a large INSERT
        return Summary(Effect.WRITES, (command,))
    default = dialect not in ("mysql", "mariadb")
    summary = _summarize(split_statements(text, dialect, standard_strings=default))
    if summary.effect is Effect.READS and "\\" in text:
        other = _summarize(split_statements(text, dialect, standard_strings=not default))
        effect = Effect.READS if other.effect is Effect.READS else Effect.UNKNOWN
        return Summary(effect, summary.commands, summary.calls | other.calls)
    return summary


def may_write(text: str, dialect: str) -> bool:
    """Return True unless the text only queries or controls its session. Functions are ignored."""
    effect, commands, _ = scan(text, dialect)
    return effect is not Effect.READS and not _QUERY_CONTROLS.issuperset(commands)


def _summarize(statements: Iterator[list[str]]) -> Summary:
    commands: list[str] = []
    calls: set[str] = set()
    effect = Effect.READS
    for statement in statements:
        code = [token for token in statement if not token.startswith("/*")]
        if len(code) < len(statement):  # the server may or may not skip an executable comment
            effect = Effect.UNKNOWN
        if not (tokens := list(dropwhile(lambda token: token == "(", code))):
            continue
        commands.append(tokens[0])
        if _is_write(tokens):
            return Summary(Effect.WRITES, tuple(commands))
        is_query = tokens[0] in ("select", "with", "values", "table")
        if is_query:
            calls.update(_find_calls(tokens))
        # SEARCH and CYCLE can come between a WITH clause and its write.
        is_unclear = tokens[0] == "with" and "set" in tokens
        if not is_query or is_unclear or "into" in tokens:
            effect = Effect.UNKNOWN
    return Summary(effect if commands else Effect.UNKNOWN, tuple(commands), frozenset(calls))


def _find_calls(tokens: list[str]) -> Iterator[str]:
    for before, name, after in zip(tokens, tokens[1:], tokens[2:], strict=False):
        is_name = after == "(" and name[0] not in f"'{_PUNCTUATION}"
        if is_name and (before == "." or name not in _KEYWORDS):
            yield name.strip('"`')


def _is_write(tokens: list[str]) -> bool:
    if tokens[0] == "with":
        return _has_row_change(tokens)
    return tokens[0] in _WRITES or tokens[:2] in (["load", "data"], ["load", "xml"])


def _has_row_change(tokens: list[str]) -> bool:
    """Find a write in or after a WITH clause. Its keyword can also name a function or column."""
    return any(
        word in _ROW_CHANGES and before in ("(", ")") and after not in _PUNCTUATION
        for before, word, after in zip(tokens, tokens[1:], tokens[2:], strict=False)
    )


def uses_row_counts(text: str) -> bool:
    """Return True if a query before or after this text may change the counts that MySQL gives."""
    return "found_rows" in text.lower() or "row_count" in scan(text, "mysql").calls
