"""The example services, wrapped so that each response names the process that sent it.

The coordinator's log records, such as those about recovery, are printed.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from syncpoint.coordinator.runtime import failpoint

WORKER = "X-Worker"
BEFORE_DECISION = ("decide:before", "carry:before")  # the second if a participant holds the log
logging.basicConfig(level=logging.INFO)


def _die_if_asked(point: str) -> None:
    """Kill this worker with prepared branches if its home directory has the file `die-PID`."""
    if point in BEFORE_DECISION and (Path.home() / f"die-{os.getpid()}").exists():
        os.kill(os.getpid(), signal.SIGKILL)


def flask(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    from flask_app import app

    failpoint.install(_die_if_asked)

    def start(status: str, headers: list[tuple[str, str]], *more: Any) -> Any:
        return start_response(status, [*headers, (WORKER, str(os.getpid()))], *more)

    return app(environ, start)


async def fastapi(scope: dict[str, Any], receive: Any, send: Any) -> None:
    from fastapi_app import app

    failpoint.install(_die_if_asked)

    async def tell(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            message["headers"].append((WORKER.encode(), str(os.getpid()).encode()))
        await send(message)

    await app(scope, receive, tell)
