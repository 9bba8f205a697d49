"""Add sagas and events outside global transactions to a finished Django program.

As in `connection_sends`, the choices have their own random stream.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

from . import syntax

SHARE = 0.3


def add_plain_starts(program, seed):
    """Add a call in a plain `atomic()` block, which must fail, and one after it, which must not."""
    configuration = program.configuration
    chooser = random.Random(f"{seed} starts")
    if not (configuration.is_django and configuration.has_saga_checks and chooser.random() < SHARE):
        return program
    numbers = itertools.count(max(node.number for node in syntax.walk(program)) + 1)
    inside, after = (chooser.choice([syntax.Enqueue, syntax.Notify])(next(numbers)) for _ in "12")
    db = chooser.choice(configuration.databases)
    block = syntax.Savepoint(next(numbers), syntax.ORM, db, (inside,))
    return replace(program, body=(*program.body, syntax.Catch(next(numbers), (block,)), after))
