"""Make `asyncio.as_completed` start coroutines in list order on a saga's event loop.

It puts them into a set and starts them in the order of their memory addresses, which differs
between replays. Unlike tasks, coroutines cannot be given a hash, so the loop looks up the original
list.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine, Sequence
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime import asyncio_compat


def get_as_completed_batch(coroutine: object, function: str) -> Sequence[Coroutine[Any, Any, Any]]:
    """Return the coroutines that `as_completed` is starting with this one; empty for other callers.

    Must be called directly by the loop's `create_task`. `function` names the saga function in
    messages.

    Raises:
        ConfigurationError: The argument of `as_completed` has no defined order.
    """
    argument = asyncio_compat.as_completed_argument(sys._getframe(2))
    if argument is None:
        return ()
    batch = (
        [item for item in argument if asyncio.iscoroutine(item)] if _is_ordered(argument) else []
    )
    if not any(item is coroutine for item in batch):
        raise ConfigurationError(
            f"{function} gave asyncio.as_completed() a {type(argument).__name__}, whose coroutines "
            "start in an undefined order, so a replay could take a different path: give it a "
            "list of coroutines or of tasks"
        )
    return batch


def _is_ordered(argument: object) -> bool:
    return isinstance(argument, list | tuple)
