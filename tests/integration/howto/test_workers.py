"""Several workers share one SQLite log while one of them is repeatedly killed under load.

Each kill follows a seeded choice of the victim's responses, so that the victim is busy. Two clients
send each key concurrently. A disconnected client retries with the same key, or sometimes gives up.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.integration.howto.served import WORKER
from tests.integration.howto.serving import TIMEOUT, Server, Shop, command, serving, wait_until
from tests.support.marks import long
from tests.support.servers.postgres import gids

UVICORN = command("fastapi", "fastapi_app:app", "tests.integration.howto.served:fastapi")
GUNICORN = command("flask", "flask_app:app", "tests.integration.howto.served:flask")
GEVENT = command("gevent", "flask_app:app", "tests.integration.howto.served:flask")
CLIENTS = 8
MAX_RESPONSES_BETWEEN_KILLS = 40
"""Maximum number of responses before the next kill."""
MAX_KILLS = 8
RECOVERED = ": recovered: "
SWEEP_SECONDS = 3.0


class Load:
    """Clients that send transfers until stopped, and the responses they received."""

    def __init__(self, server: Server) -> None:
        self.committed: set[str] = set()
        self.given_up: set[str] = set()
        self.cut_off = 0
        self.failure: BaseException | None = None
        """Of any client; the test ends with it."""
        self.workers: list[int] = []
        """The process that gave each answer."""
        self._url = server.url
        self._numbers = itertools.count()
        self._stop = threading.Event()
        self._lock = threading.Lock()

    def client(self, seed: float) -> None:
        try:
            self._send_transfers(seed)
        except BaseException as error:
            self.failure = error

    def _send_transfers(self, seed: float) -> None:
        choice = random.Random(seed)
        # A connection a request: then the kernel spreads them over the workers.
        limits = httpx.Limits(max_keepalive_connections=0)
        with httpx.Client(base_url=self._url, limits=limits, timeout=TIMEOUT,
                          trust_env=False) as client:  # fmt: skip
            while not self._stop.is_set():
                with self._lock:
                    number = next(self._numbers) // 2  # so each key is sent by two clients
                self._transfer(client, number, choice)

    def _transfer(self, client: httpx.Client, number: int, choice: random.Random) -> None:
        key = f"k{number}"
        order = {"source": f"a{number % 10}", "target": "bob", "amount": 1}
        patient = choice.random() < 0.7
        give_up = time.monotonic() + TIMEOUT
        while not self._is_answered(client, key, order):
            if not patient:
                self.given_up.add(key)
                return
            assert time.monotonic() < give_up, f"{key} was never answered"

    def _is_answered(self, client: httpx.Client, key: str, order: dict[str, object]) -> bool:
        try:
            response = client.post("/transfers", json=order, headers={"Idempotency-Key": key})
        except httpx.TransportError:
            with self._lock:
                self.cut_off += 1
            return False
        assert response.status_code in (200, 503), response.text
        with self._lock:
            self.workers.append(int(response.headers[WORKER]))
            if response.status_code == 200:
                self.committed.add(key)
        return response.status_code == 200

    def stop(self) -> None:
        self._stop.set()

    def wait_for(self, answers: int) -> None:
        self.wait_until(lambda: len(self.workers) >= answers, f"{answers} answers never came")

    def wait_until(self, condition: Callable[[], bool], complaint: str) -> None:
        wait_until(lambda: self.failure or condition(), complaint)
        if self.failure is not None:
            raise self.failure


def kill_one(load: Load, killed: set[int], choice: random.Random) -> None:
    """Wait for some responses from both workers, then kill the one that responded last."""
    seen = len(load.workers)

    def living() -> list[int]:
        return [item for item in load.workers[seen:] if item not in killed]

    load.wait_until(lambda: len(set(living())) == 2, "one worker answers everything")
    load.wait_for(len(load.workers) + choice.randrange(MAX_RESPONSES_BETWEEN_KILLS))
    victim = living()[-1]
    killed.add(victim)
    os.kill(victim, signal.SIGKILL)


def was_swept(server: Server) -> bool:
    """Return whether a sweep recovered anything, which takes seconds at most."""
    give_up = time.monotonic() + SWEEP_SECONDS
    while RECOVERED not in server.output():
        if time.monotonic() > give_up:
            return False
        time.sleep(0.02)
    return True


@pytest.mark.parametrize(
    ("words", "socket_option"),
    [(UVICORN, "--fd={}"), long(GUNICORN, "--bind=fd://{}"), long(GEVENT, "--bind=fd://{}")],
    ids=["uvicorn", "gunicorn", "gevent"],
)  # fmt: skip
def test_killed_worker_leaves_nothing_in_doubt(
    shop: Shop, words: Sequence[str], socket_option: str
) -> None:
    choice = random.Random(words[0])
    with serving(shop, words, socket_option=socket_option) as server:
        load = Load(server)
        with ThreadPoolExecutor(CLIENTS) as threads:
            try:
                for _ in range(CLIENTS):
                    threads.submit(load.client, choice.random())
                killed: set[int] = set()
                for _ in range(MAX_KILLS):
                    kill_one(load, killed, choice)
                    if load.cut_off and was_swept(server):
                        break
                load.wait_for(len(load.workers) + MAX_RESPONSES_BETWEEN_KILLS)
            finally:
                load.stop()
        assert load.failure is None, load.failure
        # The server keeps running, and its sweeps do the recovery.
        wait_until(lambda: [gids(url) for url in shop.urls] == [[], []], "something stays prepared")
        entries = shop.entries()
        assert load.cut_off > 0, "no kill hit a request"
        assert RECOVERED in server.output(), "no kill left anything to a sweep"
    assert load.committed - entries.keys() == set()
    assert set(entries) - load.committed <= load.given_up
    assert set(entries.values()) == {1}
