"""Add `send(connection=...)` to a finished program.

Its choices have their own random stream, so the rest of a seed's program is the same on recorded
releases that lack that argument.
"""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

from . import syntax
from .syntax import ORM

SHARE = 0.35
"""Most programs stay unchanged, since a further statement can hide the fault of an idle session."""
MAX_DEPTH = 2


def add_connection_sends(program, seed):
    sends = ConnectionSends(program, random.Random(f"{seed} sends"), "a")
    if not (program.configuration.has_connection_sends and sends.chance(SHARE)):
        return program
    return sends.add_to(program)


class ConnectionSends:
    """The random choices for one program. The outbox is in database `db`."""

    def __init__(self, program, chooser, db):
        self.random = chooser
        self.db = db
        self.configuration = program.configuration
        nodes = list(syntax.walk(program))
        self.numbers = itertools.count(max(node.number for node in nodes) + 1)

    def chance(self, probability):
        return self.random.random() < probability

    def new(self, kind, *values, **options):
        return kind(next(self.numbers), *values, **options)

    def send(self, via):
        header = self.random.randrange(len(syntax.HEADERS))
        return self.new(syntax.SendThrough, via, self.db, header, is_batch=self.chance(0.2))

    def add_to(self, program):
        body = list(self.extend(program).body)
        if self.chance(0.5):
            place = self.random.choice([0, len(body)])
            body[place:place] = self.make_plain_transaction()
        return replace(program, body=tuple(body))

    def extend(self, parent):
        """Add sends beside writes, and as the first statement of savepoints."""
        if not hasattr(parent, "body") or isinstance(parent, syntax.Listener):  # it cannot await
            return parent
        body = []
        if isinstance(parent, syntax.Savepoint) and parent.db == self.db and self.chance(0.5):
            body.append(self.send(parent.via))
        for node in parent.body:
            nodes = [self.extend(node)]
            if isinstance(node, syntax.Write) and node.db == self.db and self.chance(0.5):
                nodes.insert(self.random.randrange(2), self.send(node.via))
            body += nodes
        return replace(parent, body=tuple(body))

    def make_plain_transaction(self):
        """Return an `atomic()` block, a session or a connection, without a global transaction."""
        if self.configuration.is_django:
            return [self.guard(self.new(syntax.Savepoint, ORM, self.db), ORM, 0)]
        if not self.configuration.has_engine:
            return []
        block = self.new(syntax.Open, self.db, is_core=self.chance(0.3), begins=self.chance(0.5))
        via = block.variable
        if block.begins:
            return [self.guard(block, via, 0)]
        end = self.new(self.random.choice([syntax.Commit, syntax.Rollback]), via, self.db)
        body = [*self.fill(via, 0), end, *self.fill(via, MAX_DEPTH)]
        if self.chance(0.7):
            body.append(self.new(syntax.Commit, via, self.db))
            return [replace(block, body=tuple(body))]
        return [self.new(syntax.Catch, body=(replace(block, body=tuple(body)),))]  # closing raises

    def guard(self, block, via, depth):
        """Fill a block, which may then raise, and catch its exception."""
        failure = [self.new(syntax.Raise)] if self.chance(0.4) else []
        filled = replace(block, body=(*self.fill(via, depth), *failure))
        return self.new(syntax.Catch, body=(filled,))

    def fill(self, via, depth):
        nodes = [self.send(via)]
        if self.chance(0.5):
            how = "sql" if via.startswith("c") else "add"
            nodes.append(self.new(syntax.Write, via, self.db, how))
        if depth < MAX_DEPTH and self.chance(0.5):
            nodes.append(self.guard(self.new(syntax.Savepoint, via, self.db), via, depth + 1))
        self.random.shuffle(nodes)
        return nodes
