"""Undo the changes that an aborted attempt has made to the arguments of a web request.

A retry gets the same objects. It would find an uploaded file already read, and the tasks of
`BackgroundTasks` would run once for each attempt, also with the ids of rows that were rolled back.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from ..model import Outcome
from ..runtime.import_hook import has_class
from .context import get_current
from .uploads import find_uploads


class RequestArguments:
    """The uploads and background tasks among the arguments of a call that may be retried."""

    def __init__(self, arguments: Sequence[Any]) -> None:
        self._arguments = arguments
        self._positions = {file: file.tell() for file in find_uploads(arguments) if file.seekable()}
        self._task_lists: list[tuple[_TaskList, int]] = []
        for argument in arguments:
            if has_class(argument, "starlette.background", "BackgroundTasks"):
                if not isinstance(argument.tasks, _TaskList):
                    argument.tasks = _TaskList(argument.tasks)
                self._task_lists.append((argument.tasks, len(argument.tasks.additions)))

    def restore(self) -> None:
        """Prepare the arguments for the next attempt."""
        for file in find_uploads(self._arguments):
            file.seek(self._positions.get(file, 0))  # the attempt itself may have parsed the form
        for tasks, earlier_additions in self._task_lists:
            tasks.discard_aborted(earlier_additions)


class _TaskList(list[Any]):
    """A list of background tasks that notes the transaction in which each is added.

    Its length before an attempt would not suffice, because concurrent calls may share the list.
    """

    def __init__(self, replaced: list[Any]) -> None:
        super().__init__(replaced)
        self.additions: list[tuple[Any, Any]] = []
        """Each task that was appended, with its transaction or None."""
        self._replaced = replaced
        """Starlette is already running this list if the call is itself a background task."""

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.copy(),)  # a transaction cannot be pickled or copied

    def append(self, task: Any) -> None:
        self.additions.append((task, get_current()))
        self._replaced.append(task)
        super().append(task)

    def discard_aborted(self, start: int) -> None:
        """Remove the tasks of aborted transactions, from an index of `additions` onwards."""
        for task, transaction in self.additions[start:]:
            if transaction is not None and transaction.outcome is Outcome.ABORTED:
                for tasks in (self, self._replaced):
                    with suppress(ValueError):  # an earlier retry has removed it
                        tasks.remove(task)
