"""Add sagas and events on the application's connection to a finished program.

They take the same places as the records of `connection_sends`. This is the last pass, and it has
its own random stream, so the seed's other statements keep their numbers and their order.
"""

from __future__ import annotations

import random
from dataclasses import replace

from . import syntax
from .connection_sends import ConnectionSends
from .routed_sends import make_routed_send

SHARE = 0.25
ROUTED_SHARE = 0.3


def add_connection_sagas(program, seed):
    chooser = random.Random(f"{seed} sagas")
    if not (program.configuration.has_saga_outbox and chooser.random() < SHARE):
        return program
    db = chooser.choice(program.configuration.postgres_databases)
    program = ConnectionSagas(program, chooser, db).add_to(program)
    if chooser.random() < ROUTED_SHARE:
        return replace(program, body=(make_routed_send(program, chooser, True), *program.body))
    return program


def uses_saga_outbox(program):
    return any(
        isinstance(node, syntax.EnqueueThrough | syntax.NotifyThrough)
        or (isinstance(node, syntax.RoutedSend) and node.is_saga)
        for node in syntax.walk(program)
    )


class ConnectionSagas(ConnectionSends):
    """The random choices for one program. Each PostgreSQL database has a saga outbox."""

    def send(self, via):
        if self.chance(0.4):
            return self.new(syntax.NotifyThrough, via, self.db)
        return self.new(syntax.EnqueueThrough, via, self.db, by_name=self.chance(0.3))
