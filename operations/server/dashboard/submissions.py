"""Run the action of a submitted form once, however often a browser sends the form.

Each preview puts a random value into its confirmation form. A double click or a reload sends the
same value again, whereas a deliberate repetition starts from a new preview.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec
from starlette.requests import Request

from ...admin.bulk import BulkResult, ProgressCallback
from ..access.authorization import require_principal
from ..api.schemas import ActionResult
from ..errors import HTTPProblem

CONFIRMATION_FIELD = "confirmation"
MAX_KEPT_BYTES = 8_000_000
"""The encoded size of the results that are kept. The oldest are forgotten first."""
_OVERHEAD_BYTES = 2_000

Outcome = ActionResult | BulkResult | HTTPProblem
Action = Callable[[ProgressCallback], Awaitable[ActionResult | BulkResult]]


class Submission:
    """An action that runs in its own `task`, so that it continues if the browser leaves."""

    def __init__(self, action: Action) -> None:
        self.progress: dict[str, Any] = {}
        self.task = asyncio.create_task(self._run(action))

    async def _run(self, action: Action) -> Outcome:
        try:
            return await action(self._note_progress)
        except HTTPProblem as problem:
            # A copy, because a traceback would keep the action's targets in memory.
            return HTTPProblem(
                problem.status, problem.detail, problem.next_step, headers=problem.headers
            )

    def _note_progress(self, phase: str, done: int, total: int | None) -> None:
        self.progress.update(phase=phase, done=done, total=total)


class Submissions:
    """The running actions of one daemon's dashboard, and its latest confirmed ones."""

    def __init__(self) -> None:
        self._running: set[Submission] = set()
        self._confirmed: dict[bytes, Submission] = {}
        self._sizes: dict[bytes, int] = {}
        self._kept_bytes = 0

    def submit(self, request: Request, form: Mapping[str, str], action: Action) -> Submission:
        """Start `action`, or return the same user's earlier submission of this confirmation."""
        key = _identify(request, form) if form.get(CONFIRMATION_FIELD) else None
        if key in self._confirmed:
            return self._confirmed[key]
        submission = Submission(action)
        self._running.add(submission)
        submission.task.add_done_callback(lambda _: self._running.discard(submission))
        if key is not None:
            self._confirmed[key] = submission
            submission.task.add_done_callback(partial(self._keep_result, key))
        return submission

    def _keep_result(self, key: bytes, task: asyncio.Task[Outcome]) -> None:
        if task.cancelled() or task.exception():  # such as an audit log that cannot be written
            del self._confirmed[key]
            return
        while self._kept_bytes > MAX_KEPT_BYTES:  # first, so that the newest is kept at any size
            oldest = next(iter(self._sizes))
            self._kept_bytes -= self._sizes.pop(oldest)
            del self._confirmed[oldest]
        self._sizes[key] = _OVERHEAD_BYTES + len(msgspec.json.encode(task.result(), enc_hook=str))
        self._kept_bytes += self._sizes[key]


def _identify(request: Request, form: Mapping[str, str]) -> bytes:
    """Return a digest of the user, the address and the form, which has the session's CSRF token."""
    principal = require_principal(request)
    address = request.scope["raw_path"], request.scope["query_string"]
    return sha256(msgspec.json.encode((principal.name, principal.role, address, form))).digest()
