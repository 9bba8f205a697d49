"""The parts that the compared services share. Each runs as `python -m MODULE PORT`.

`SYNCPOINT_LOG` and `DATABASE_URL` name a service's log and database. It appends its ORM events
and the results of its background work to the file `EVENTS`, and then `FINISHED` for each request.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from werkzeug.serving import make_server

from syncpoint import Coordinator
from syncpoint.participants.http.messages import SECOND_PHASE_PATH

SECRET = "a secret that only these services know"
FINISHED = "finished"


def record(event: str) -> None:
    with open(os.environ["EVENTS"], "a") as events:
        events.write(f"{event}\n")


class ErrorRecorder(logging.Handler):
    def emit(self, entry: logging.LogRecord) -> None:
        record("error logged")
        print(self.format(entry), file=sys.stderr)


def create_coordinator(*participants) -> Coordinator:
    logging.getLogger("syncpoint").addHandler(ErrorRecorder(logging.ERROR))
    return Coordinator(os.environ["SYNCPOINT_LOG"], cluster="shop", participants=participants)


@contextmanager
def recording_request(path: str) -> Iterator[None]:
    """Record the end of a request, including the work that follows its response."""
    try:
        yield
    finally:
        if not path.endswith(SECOND_PHASE_PATH):
            record(FINISHED)


def serve_wsgi(app) -> None:
    def observed(environ, start_response):
        with recording_request(environ["PATH_INFO"]), ExitStack() as stack:
            body = app(environ, start_response)
            if hasattr(body, "close"):
                stack.callback(body.close)
            yield from body

    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    make_server("127.0.0.1", int(sys.argv[1]), observed, threaded=True).serve_forever()
