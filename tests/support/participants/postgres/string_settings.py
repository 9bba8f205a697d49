"""Server settings that change the meaning of SQL text, and strings that they would affect."""

from __future__ import annotations

from contextlib import contextmanager

from tests.support.servers.postgres import query

SETTINGS = {
    "default": (),
    "old_syntax": (
        "standard_conforming_strings = off",
        "backslash_quote = off",
        "array_nulls = off",
        "bytea_output = escape",
    ),
    "latin1": ("client_encoding = LATIN1",),
    "sjis": ("client_encoding = SJIS",),  # the second byte of 表 is a backslash
}
FRAGMENTS = (*"'\"\\{},-% \n\tëя表😀", "", "NULL", "%s", "$1", "\\x41", "\\101", "O'Brien")


def generate_text(rng):
    return "".join(rng.choices(FRAGMENTS, k=rng.randrange(5)))


@contextmanager
def database_defaults(database, settings):
    """Give the new sessions of the fixture `database` these settings during the block."""
    try:
        for setting in settings:
            query(database, f"ALTER DATABASE trial SET {setting}")
        yield database
    finally:
        query(database, "ALTER DATABASE trial RESET ALL")
