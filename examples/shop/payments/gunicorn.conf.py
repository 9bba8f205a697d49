"""Open the coordinator at startup, so that sagas run without waiting for a first HTTP request."""

from __future__ import annotations


def post_worker_init(worker: object) -> None:
    from payments import coordinator

    coordinator.blocking.open()
