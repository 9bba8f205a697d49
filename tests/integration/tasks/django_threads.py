"""Threads that use Django's ORM after an abort: `python -m … URL`."""

from __future__ import annotations

import contextvars
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.db import connection

from syncpoint import Coordinator, TransactionError
from syncpoint.django import participant
from tests.support.waiting import PATIENCE


def main(url: str) -> None:
    parts = urlsplit(url)
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }
    settings.configure(DATABASES={"default": database})
    django.setup()
    coordinator = Coordinator(url, cluster="shop", participants=[participant("default")])
    all_waiting = threading.Barrier(3, timeout=PATIENCE)
    has_aborted = threading.Event()

    def write(text: str) -> None:
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO note (text) VALUES (%s)", (text,))

    def write_later(text: str) -> None:
        all_waiting.wait()
        has_aborted.wait(PATIENCE)
        with suppress(TransactionError):
            write(text)
        connection.close()

    with ThreadPoolExecutor(2) as pool:
        with suppress(KeyError), coordinator.blocking.transaction():
            write("body")
            joined = coordinator.transactional(write_later)
            futures = [
                pool.submit(contextvars.copy_context().run, joined, "joined"),
                pool.submit(contextvars.copy_context().run, write_later, "other"),
            ]
            all_waiting.wait()
            raise KeyError
        has_aborted.set()
    for future in futures:
        future.result()
    write("after")


if __name__ == "__main__":
    main(sys.argv[1])
