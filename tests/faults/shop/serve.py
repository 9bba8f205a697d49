"""Serve one service of `examples/shop` in a process that kills itself at a chosen failpoint.

`python -m tests.faults.shop.serve MODULE PORT` forks a new server whenever the previous one dies.
It starts quickly, because slow imports happen before the fork. If a file `fate` in the working
directory names a failpoint and a count, the server deletes the file and sends itself SIGKILL on
that occurrence.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from importlib import import_module
from pathlib import Path

import fastapi
import sqlalchemy.ext.asyncio
import uvicorn
from werkzeug.serving import WSGIRequestHandler, make_server

import syncpoint.http
import syncpoint.kafka
import syncpoint.postgres
from syncpoint.coordinator.runtime import failpoint

LOADED = (
    fastapi,
    sqlalchemy.ext.asyncio,
    syncpoint.http,
    syncpoint.kafka,
    syncpoint.postgres,
)
KILL_FILE = Path("fate")
ANYWHERE = "anywhere"


class KillSwitch:
    """A failpoint handler that kills the process when the kill file says so."""

    def __init__(self) -> None:
        self._reached = 0

    def __call__(self, point: str) -> None:
        try:
            target, count = KILL_FILE.read_text("ascii").split()
        except FileNotFoundError:
            self._reached = 0
            return
        self._reached += target in (point, ANYWHERE)
        if self._reached >= int(count):
            KILL_FILE.unlink(missing_ok=True)
            os.kill(os.getpid(), signal.SIGKILL)


class Handler(WSGIRequestHandler):
    """Keeps connections alive, as production servers do."""

    protocol_version = "HTTP/1.1"


def serve(module: str, port: int, parent_pipe: int) -> None:
    def exit_with_parent() -> None:
        os.read(parent_pipe, 1)
        os._exit(0)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    failpoint.install(KillSwitch())
    service = import_module(module)
    app = service.app
    if hasattr(app, "wsgi_app"):
        service.coordinator.blocking.open()  # as in gunicorn.conf.py: recovery needs no request
        make_server("127.0.0.1", port, app, threaded=True, request_handler=Handler).serve_forever()
    else:
        uvicorn.run(app, port=port, log_level="error")


def main(module: str, port: int) -> None:
    parent_pipe, write_end = os.pipe()
    while True:
        child = os.fork()
        if child == 0:
            os.close(write_end)
            serve(module, port, parent_pipe)
            return
        os.waitpid(child, 0)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
