"""The refusals that must not reject a correct program, and so need a ground in the model."""

from __future__ import annotations

import re
from enum import Enum

from .errors import is_refusal


class Ground(Enum):
    """A fact that allows a refusal. The value is a pattern for that refusal's message."""

    SAVEPOINT = "a savepoint .*was rolled back"
    RUNNING_TASK = "returned while .* was still running"
    UNENLISTED = "writes to .* outside the transaction"
    UNFLUSHED = "a session had uncommitted changes"
    INHERITED_TENANT = "TO DEFAULT"
    PLAIN_ATOMIC = "was rejected in Django's atomic"
    EARLIER_CALL = "declare_calls_independent"
    UNCOMMITTED_RECORD = "was closed with a (sent record|stored saga or event)"
    OTHER_BIND = "has also used another bind"
    OTHER_OUTBOX = "no relay would publish the record"
    OTHER_SAGA_OUTBOX = "no worker would read the saga or event"
    OTHER_ALIAS = "but the signal is for a row in"

    def __str__(self):
        return self.name.lower().replace("_", " ")

    def is_claimed_by(self, error):
        return is_refusal(error) and re.search(self.value, str(error)) is not None
