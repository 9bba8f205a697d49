"""How a bug is planted: functions of the real code, or of the world around it, are replaced."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

from syncpoint.saga.core.protocol import RULES

Change = tuple[Any, str, Any]
"""A class or a module, the name of a function there, and what stands there instead."""


class Bug(NamedTuple):
    """A planted bug: the rule that it breaks, in words, and what is replaced."""

    name: str
    rule: str
    changes: tuple[Change, ...]
    first_seed: int = 0
    """Where the search for it begins."""


@contextmanager
def planted(bug: Bug | None) -> Iterator[None]:
    """The code has the bug within the block, also where the table names the function."""
    with ExitStack() as stack:
        for owner, name, instead in bug.changes if bug is not None else ():
            original = getattr(owner, name)
            stack.enter_context(patch.object(owner, name, instead))
            table = {pair: instead for pair, rule in RULES.items() if rule is original}
            stack.enter_context(patch.dict(RULES, table))
        yield
