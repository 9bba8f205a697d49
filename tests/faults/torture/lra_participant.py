"""An LRA participant in a separate process, whose state survives a kill.

`python -m tests.faults.torture.lra_participant PORT FILE`
"""

from __future__ import annotations

import sqlite3
import sys
from typing import Any

import uvicorn

TABLE = "CREATE TABLE IF NOT EXISTS work (action TEXT PRIMARY KEY, state TEXT, times INTEGER)"
STATES = {"try": "tried", "complete": "completed", "compensate": "compensated"}
_WRITE = """\
INSERT INTO work VALUES (?, ?, 1) ON CONFLICT (action) DO UPDATE
SET times = CASE WHEN state = excluded.state THEN times + 1 ELSE 1 END, state = excluded.state"""


def serve(port: int, file: str) -> None:
    """Answer `PUT /try`, `/complete`, `/compensate` and `GET /status`."""
    database = sqlite3.connect(file)
    database.execute(TABLE)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await receive()
        headers = dict(scope["headers"])
        action, callback = headers[b"long-running-action"].decode(), scope["path"].strip("/")
        body = ""
        if callback in STATES:
            with database:
                database.execute(_WRITE, (action, STATES[callback]))
        else:
            cursor = database.execute("SELECT state FROM work WHERE action = ?", (action,))
            body = {"completed": "Completed", "compensated": "Compensated"}.get(
                (cursor.fetchone() or [""])[0], "Active"
            )
        length = (b"content-length", str(len(body)).encode())
        await send({"type": "http.response.start", "status": 200, "headers": [length]})
        await send({"type": "http.response.body", "body": body.encode()})

    uvicorn.run(app, port=port, log_level="warning", lifespan="off", interface="asgi3")


if __name__ == "__main__":
    serve(int(sys.argv[1]), sys.argv[2])
