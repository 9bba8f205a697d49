"""Undo the changes that an aborted attempt has made to the arguments of a FastAPI endpoint.

A retry gets the same objects. It would find an `UploadFile` already read, and the tasks of
`BackgroundTasks` would run once for each attempt, also with the ids of rows that were rolled back.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from ..model import Outcome
from ..runtime.import_hook import has_class
from .context import get_current


class RequestArguments:
    """The uploads and background tasks among the arguments of a call that may be retried."""

    def __init__(self, arguments: Iterable[Any]) -> None:
        self._positions: list[tuple[Any, int]] = []
        self._task_lists: list[tuple[_TaskList, int]] = []
        for argument in arguments:
            if has_class(argument, "starlette.background", "BackgroundTasks"):
                if not isinstance(argument.tasks, _TaskList):
                    argument.tasks = _TaskList(argument.tasks)
                self._task_lists.append((argument.tasks, len(argument.tasks.additions)))
            else:
                files = (each.file for each in _find_uploads(argument))
                self._positions += [(file, file.tell()) for file in files if not file.closed]

    def restore(self) -> None:
        """Prepare the arguments for the next attempt."""
        for file, position in self._positions:
            if not file.closed:  # otherwise the retry's read raises
                file.seek(position)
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


def _find_uploads(argument: Any) -> list[Any]:
    """Return the uploads in an argument: itself, a list's items, or a model's fields."""
    is_model = has_class(argument, "pydantic", "BaseModel")
    uploads = []
    for value in vars(argument).values() if is_model else (argument,):
        if _is_upload(value):
            uploads.append(value)
        elif type(value) is list and value and _is_upload(value[0]):
            uploads += filter(_is_upload, value)
    return uploads


def _is_upload(value: object) -> bool:
    return has_class(value, "starlette.datastructures", "UploadFile")
