"""The example Celery worker on a filesystem broker, with children that can be made to crash.

A child that finds the file `die` removes it and kills itself after its transaction commits but
before it reports success, so the message is redelivered.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any
from uuid import uuid4

from celery.signals import task_success
from celery_app import app, transfer
from kombu.transport import filesystem
from kombu.utils.json import dumps

FOLDER = Path(os.environ["BROKER_FOLDER"])
app.conf.update(
    broker_url="filesystem://",
    broker_transport_options={
        "data_folder_in": str(FOLDER / "messages"),
        "data_folder_out": str(FOLDER / "messages"),
        "control_folder": str(FOLDER / "control"),
        "polling_interval": 0.05,
    },
    worker_lost_wait=0.2,
    broker_connection_retry_on_startup=True,
    worker_enable_remote_control=False,
)


class AtomicChannel(filesystem.Channel):  # type: ignore[misc]
    """Publishes messages atomically. The default channel lets a worker read a partial file."""

    def _put(self, queue: str, payload: object, **_: Any) -> None:
        name = f"{time.monotonic_ns():020}_{uuid4()}.{queue}.msg"
        (FOLDER / name).write_text(dumps(payload))
        (FOLDER / name).rename(FOLDER / "messages" / name)


filesystem.Transport.Channel = AtomicChannel


@task_success.connect(weak=False)
def die(result: Any = None, **_: Any) -> None:
    if (FOLDER / "die").exists():
        (FOLDER / "die").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


__all__ = ["app", "transfer"]
