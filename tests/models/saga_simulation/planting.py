"""Plant a bug by replacing functions of the real code or of the simulation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from syncpoint.saga.core.protocol import RULES

Change = tuple[Any, str, Any]
"""A class or module, the name of one of its functions, and the replacement."""


class Bug(NamedTuple):
    """A planted bug: the rule that it breaks, in words, and what is replaced."""

    name: str
    rule: str
    changes: tuple[Change, ...]
    first_seed: int = 0
    """The seed at which the search for the bug starts."""


@contextmanager
def planted(bug: Bug | None) -> Iterator[None]:
    """Plant the bug for the duration of the block, including in the `RULES` table."""
    with ExitStack() as stack:
        for owner, name, replacement in bug.changes if bug is not None else ():
            original = getattr(owner, name)
            stack.enter_context(patch.object(owner, name, replacement))
            table = {pair: replacement for pair, rule in RULES.items() if rule is original}
            stack.enter_context(patch.dict(RULES, table))
        yield
