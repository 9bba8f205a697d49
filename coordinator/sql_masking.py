"""Mask the literals of an SQL statement that is stored or displayed, in linear time.

Some drivers put the values into the statement, and a server shows the statements of all clients.
"""

from __future__ import annotations

import re

from .passwords import MASK

_COMMON = (
    r"(?P<line>--[^\n\r]*+)|/\*(?P<comment>.*?)(?:\*/|\Z)|(?P<number>\d[\w.]*+)"
    r"|(?P<name>[\w$]++|`[^`]*+`)"
)
_POSTGRESQL = re.compile(
    r"(?P<tag>\$(?:[^\W\d]\w*+)?\$).*?(?:(?P=tag)|\Z)|(?:'[^']*+'?)++"
    rf'|(?P<quoted>"[^"]*+"?)|{_COMMON}',
    re.DOTALL,
)
_MYSQL = re.compile(rf"""(?:'[^']*+'?)++|(?:"[^"]*+"?)++|(?P<hash>#[^\n]*+)|{_COMMON}""", re.DOTALL)
_QUOTED_STATEMENT = re.compile(
    r"(waited for a lock in|was still running|last statement|waits in \S{1,200}+ at) `([^`]*+)"
)


def mask_quoted_statements(message: str) -> str:
    """Mask the literals of the statements that the message of a timeout or a deadlock quotes."""
    return _QUOTED_STATEMENT.sub(lambda found: f"{found[1]} `{mask_literals(found[2])}", message)


def mask_literals(statement: str, *, is_mysql: bool = False) -> str:
    """Replace the strings and numbers of a statement, which may be truncated, with a mask.

    Line comments are removed, so that the result can be put on one line.
    """
    parts = []
    position = 0
    for token in (_MYSQL if is_mysql else _POSTGRESQL).finditer(statement):
        parts.append(statement[position : token.start()])
        position = token.end()
        match token.lastgroup:
            case "name" | "quoted":
                parts.append(token[0])
            case "comment":
                text = token["comment"].replace("/*", "")
                parts.append(f"/*{mask_literals(text, is_mysql=is_mysql)}*/")
            case "number":
                parts.append(MASK)
            case "line" | "hash":
                pass
            case _ if f"\\{token[0][0]}" in token[0]:
                # The session's settings decide whether this quote ends the string.
                return "".join(parts) + f"'{MASK}'…"
            case _:
                parts.append(f"'{MASK}'")
    return "".join(parts) + statement[position:]
