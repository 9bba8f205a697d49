"""The stacks and settings on which programs run. The seeds of one block share a configuration."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass

BLOCK = 100
SHORT_BLOCKS = 100
LONG_BLOCK = 400
"""The first blocks are short, to reach every stack soon. Later ones spread the cost of a world."""

ROTATION = (
    ("sqlalchemy-asyncpg", "strict"),
    ("sqlalchemy-psycopg2", "strict"),
    ("sqlalchemy-psycopg", False),
    ("django", False),
    ("sqlalchemy-psycopg", "strict"),
    ("sqlalchemy-psycopg-sync", "strict"),
    ("psycopg", False),
    ("sqlalchemy-psycopg-sync", "strict"),
    ("sqlalchemy-asyncpg", "strict"),
    ("sqlalchemy-psycopg2", False),
    ("sqlalchemy-asyncpg", "strict"),
    ("psycopg-sync", False),
    ("sqlalchemy-psycopg", False),
    ("sqlalchemy-psycopg2", "strict"),
    ("sqlalchemy-asyncpg", False),
    ("django", False),
    ("sqlalchemy-psycopg", "strict"),
    ("sqlalchemy-psycopg2", False),
    ("sqlalchemy-psycopg-sync", False),
)
"""The stack and the `auto_enlist` of successive blocks."""

LAYOUTS = ("one", "two", "mysql", "own-log", "one", "mixed", "two")
"""The layouts of successive blocks. Its length and that of `ROTATION` have no common factor."""

STOCK_DB = "x"
"""The PostgreSQL database of the stock service, which only that service uses."""

BROKER_PERIOD = 9
"""Only one block in so many has Kafka handlers, which are expensive."""


@dataclass(frozen=True)
class Configuration:
    """A stack, its databases `a` and `b`, and the options of Syncpoint.

    Attributes:
        layout: In `one`, there is only `a`, which cannot prepare. `mixed` adds a `b` that can.
            In `two` both can, and in `mysql` the second is MySQL. The log is in `a`, except in
            `own-log`, which is otherwise like `two`.
        ordered: The option of the outbox, which is in `a`.
        has_connection_sends: False for a recorded release that lacks `send(connection=...)`.
        has_refusals: False for a recorded release that lacks `Services(refusals=...)`.
        has_saga_checks: False for a recorded release that starts a saga in a plain `atomic()`
            block, and compensates after an undeclared exception.
        has_send_checks: False for a recorded release that accepts any object as `connection`, and
            lets it discard a record.
        has_saga_outbox: False for a recorded release that lacks `using()`.
    """

    stack: str
    layout: str
    auto_enlist: bool | str = False
    ordered: bool = False
    has_broker: bool = False
    has_connection_sends: bool = True
    has_saga_checks: bool = True
    has_refusals: bool = True
    has_send_checks: bool = True
    has_saga_outbox: bool = True

    @property
    def is_sync(self):
        return self.stack.endswith(("sync", "django", "psycopg2"))

    @property
    def is_django(self):
        return self.stack == "django"

    @property
    def has_engine(self):
        return self.stack.startswith("sqlalchemy")

    @property
    def has_tenant_outbox(self):
        """Only some worlds have one, since a second table changes the check of every send."""
        return self.has_send_checks and self.layout not in ("one", "two")

    @property
    def databases(self):
        return "a" if self.layout == "one" else "ab"

    @property
    def all_databases(self):
        return self.databases + STOCK_DB

    @property
    def postgres_databases(self):
        return [db for db in self.databases if not self.is_mysql(db)]

    def is_mysql(self, db):
        return db == "b" and self.layout == "mysql"

    def can_prepare(self, db):
        return db != "a" or self.layout not in ("one", "mixed")

    def has_connection(self, db):
        """Return False if `connection()` would mix two drivers on one database."""
        return self.is_mysql(db) or not self.stack.endswith(("asyncpg", "psycopg2"))


def find_block(seed):
    """Return the number of a seed's block."""
    if seed < SHORT_BLOCKS * BLOCK:
        return seed // BLOCK
    return SHORT_BLOCKS + (seed - SHORT_BLOCKS * BLOCK) // LONG_BLOCK


def configure(seed):
    """Return the configuration of a seed's block."""
    block = find_block(seed)
    chooser = random.Random(f"block {block}")
    stack, auto_enlist = ROTATION[block % len(ROTATION)]
    return Configuration(
        stack,
        LAYOUTS[block % len(LAYOUTS)],
        auto_enlist,
        ordered=chooser.random() < 0.5,
        has_broker=block % BROKER_PERIOD == BROKER_PERIOD - 1,
    )


def split_into_blocks(seeds):
    """Return the parts of a range of seeds that each have one configuration."""
    blocks = (list(block) for _, block in itertools.groupby(seeds, find_block))
    return [range(block[0], block[-1] + 1) for block in blocks]
