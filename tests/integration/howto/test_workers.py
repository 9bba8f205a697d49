"""Several workers share one log while one of them is repeatedly killed under load.

Each kill follows a seeded choice of the victim's responses, so that the victim is busy. The last
victim dies with prepared branches. Two clients send each key concurrently. A disconnected client
retries with the same key, or sometimes gives up.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from tests.integration.howto.served import WORKER
from tests.integration.howto.serving import TIMEOUT, ExampleDatabases, Server, command, serving
from tests.support.marks import long
from tests.support.servers.postgres import gids
from tests.support.waiting import until_blocking

UVICORN = command("fastapi", "fastapi_app:app", "tests.integration.howto.served:fastapi")
GUNICORN = command("flask", "flask_app:app", "tests.integration.howto.served:flask")
GEVENT = command("gevent", "flask_app:app", "tests.integration.howto.served:flask")
CLIENTS = 8
MAX_RESPONSES_BETWEEN_KILLS = 40
"""Maximum number of responses before the next kill."""
RECOVERED = ": recovered: "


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
        self._server = server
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
        with httpx.Client(base_url=self._server.url, limits=limits, timeout=TIMEOUT,
                          trust_env=False, verify=self._server.verify) as client:  # fmt: skip
            while not self._stop.is_set():
                with self._lock:
                    number = next(self._numbers) // 2  # so each key is sent by two clients
                self._transfer(client, number, choice)

    def _transfer(self, client: httpx.Client, number: int, choice: random.Random) -> None:
        key = f"k{number}"
        order = {"source": f"a{number % 10}", "target": "bob", "amount": 1}
        patient = choice.random() < 0.7
        if patient:
            until_blocking(lambda: self._is_answered(client, key, order))
        elif not self._is_answered(client, key, order):
            self.given_up.add(key)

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
        self.wait_until(lambda: len(self.workers) >= answers)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        until_blocking(lambda: self.failure or condition())
        if self.failure is not None:
            raise self.failure


def choose_victim(load: Load, killed: set[int], choice: random.Random) -> int:
    """Wait for some responses from both workers, and return the one that responded last."""
    seen = len(load.workers)

    def living() -> list[int]:
        return [item for item in load.workers[seen:] if item not in killed]

    load.wait_until(lambda: len(set(living())) == 2)
    load.wait_for(len(load.workers) + choice.randrange(MAX_RESPONSES_BETWEEN_KILLS))
    victim = living()[-1]
    killed.add(victim)
    return victim


@pytest.mark.parametrize(
    ("words", "socket_option", "random_kills"),
    [
        pytest.param(UVICORN, "--fd={}", 0, id="uvicorn"),
        long(UVICORN, "--fd={}", 3, id="uvicorn repeatedly"),
        long(GUNICORN, "--bind=fd://{}", 3, id="gunicorn"),
        long(GEVENT, "--bind=fd://{}", 3, id="gevent"),
    ],
)
@pytest.mark.parametrize("log", ["postgresql", long("sqlite")])
def test_killed_worker_leaves_nothing_in_doubt(
    shop: ExampleDatabases, words: Sequence[str], socket_option: str, random_kills: int, log: str
) -> None:
    if log == "sqlite":
        shop.environment["SYNCPOINT_LOG"] = f"sqlite:///{shop.folder / 'syncpoint.db'}"
    choice = random.Random(words[0])
    with serving(shop, words, socket_option=socket_option) as server:
        load = Load(server)
        with ThreadPoolExecutor(CLIENTS) as threads:
            try:
                for _ in range(CLIENTS):
                    threads.submit(load.client, choice.random())
                killed: set[int] = set()
                for _ in range(random_kills):
                    os.kill(choose_victim(load, killed, choice), signal.SIGKILL)
                (shop.folder / f"die-{choose_victim(load, killed, choice)}").touch()
                load.wait_until(lambda: load.cut_off > 0 and RECOVERED in server.output())
                load.wait_for(len(load.workers) + MAX_RESPONSES_BETWEEN_KILLS)
            finally:
                load.stop()
        assert load.failure is None, load.failure
        # The server keeps running, and its sweeps do the recovery.
        until_blocking(lambda: [gids(url) for url in shop.urls] == [[], []])
        entries = shop.entries()
    assert load.committed - entries.keys() == set()
    assert set(entries) - load.committed <= load.given_up
    assert set(entries.values()) == {1}
