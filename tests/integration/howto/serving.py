"""Run the example servers as processes on loopback sockets, and stop them by pid."""

from __future__ import annotations

import importlib.util
import os
import shlex
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import httpx
import psycopg
import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until_blocking

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples"
TIMEOUT = 90.0
STOP_TIMEOUT = 90.0
"""A booting gunicorn worker misses the stop signal, and is killed after 30 s."""
BALANCE = 10_000
DATABASE = "shop"
COMMANDS = {
    "script": 'python script.py a1 bob 30 "invoice 7"',
    "flask": "gunicorn --workers 2 --threads 4 flask_app:app",
    "preload": "gunicorn --workers 2 --threads 4 --preload flask_app:app",
    "gevent": "gunicorn --workers 2 --worker-class gevent flask_app:app",
    "fastapi": "uvicorn --workers 2 fastapi_app:app",
    "wsgi": "gunicorn --workers 2 --threads 4 django_app:wsgi",
    "asgi": "uvicorn --lifespan on django_app:asgi",
    "celery": "celery --app celery_app worker --pool prefork --concurrency 2",
    "celery-gevent": "celery --app celery_app worker --pool gevent --concurrency 100",
}
"""The commands on the page. A test runs each of them."""
ACCOUNTS = f"""
DROP SCHEMA IF EXISTS syncpoint CASCADE;
DROP TABLE IF EXISTS account;
CREATE TABLE account (id text PRIMARY KEY, balance integer NOT NULL CHECK (balance >= 0));
INSERT INTO account SELECT 'a' || number, {BALANCE} FROM generate_series(0, 9) AS number;
"""
LEDGER = """
DROP TABLE IF EXISTS entry;
CREATE TABLE entry (request text, account text, amount integer);
"""


class ExampleDatabases:
    """Two databases with the example tables. The first holds the decision log."""

    def __init__(self, accounts_url: str, ledger_url: str, folder: Path) -> None:
        self.urls = (accounts_url, ledger_url)
        self.folder = folder
        self.environment = {
            "ACCOUNTS_URL": accounts_url,
            "LEDGER_URL": ledger_url,
            "SYNCPOINT_LOG": accounts_url,
        }
        reset_database(accounts_url, ACCOUNTS)
        reset_database(ledger_url, LEDGER)

    def balance(self, account: str) -> int:
        [(balance,)] = query(self.urls[0], f"SELECT balance FROM account WHERE id = '{account}'")
        return int(str(balance))

    def entries(self) -> dict[str, int]:
        """How often each request is in the ledger."""
        rows = query(self.urls[1], "SELECT request, count(*) FROM entry GROUP BY request")
        return {str(request): int(str(count)) for request, count in rows}

    def check(self) -> None:
        """Assert that nothing is left prepared and that the total of the money is unchanged."""
        until_blocking(lambda: [gids(url) for url in self.urls] == [[], []])
        [(here,)] = query(self.urls[0], "SELECT sum(balance) FROM account")
        [(there,)] = query(self.urls[1], "SELECT coalesce(sum(amount), 0) FROM entry")
        assert int(str(here)) + int(str(there)) == 10 * BALANCE


def database_url(server: EmbeddedServer) -> str:
    """The url of the shop's database on a server."""
    if not query(server.url(), f"SELECT 1 FROM pg_database WHERE datname = '{DATABASE}'"):
        server.create_database(DATABASE)
    return server.url(DATABASE)


def command(name: str, instead_of: str = "", other: str = "") -> list[str]:
    """Return the arguments of a command on the page; `other` is the tests' wrapper module."""
    words = shlex.split(COMMANDS[name])
    assert not instead_of or instead_of in words
    return [other if instead_of and item == instead_of else item for item in words]


def load(name: str, shop: ExampleDatabases, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Import an example afresh, so that it uses this test's databases."""
    for variable, value in shop.environment.items():
        monkeypatch.setenv(variable, value)
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, name, module)
    spec.loader.exec_module(module)
    return module


class Server:
    """A server process and its children, listening at `url`."""

    def __init__(self, process: subprocess.Popen[bytes], url: str, output: Path) -> None:
        self.process = process
        self.url = url
        self._output = output
        self.verify = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # httpx would load its CAs per call

    def output(self) -> str:
        return self._output.read_text(errors="replace")

    def post(self, path: str, key: str | None = None, **order: object) -> httpx.Response:
        """Send a request. The kernel queues it until the server is up."""
        headers = {} if key is None else {"Idempotency-Key": key}
        return httpx.post(
            self.url + path,
            json=order,
            headers=headers,
            timeout=TIMEOUT,
            trust_env=False,
            verify=self.verify,
        )


@contextmanager
def serving(
    shop: ExampleDatabases,
    command: Sequence[str],
    *,
    socket_option: str,
    environment: Mapping[str, str] | None = None,
    folder: Path = EXAMPLES,
) -> Iterator[Server]:
    """Run a command of the guides in `folder`, on a socket that it inherits.

    `socket_option` hands it the descriptor, for instance `--fd={}`. What it printed is shown if the
    block fails, and it has to end with 0 when it is asked to.
    """
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen(128)
        listening.set_inheritable(True)
        descriptor, port = listening.fileno(), listening.getsockname()[1]
        arguments = [*command, socket_option.format(descriptor)]
        with running(shop, arguments, environment=environment, folder=folder,
                     descriptors=(descriptor,)) as (process, output):  # fmt: skip
            listening.close()
            yield Server(process, f"http://127.0.0.1:{port}", output)


@contextmanager
def running(
    shop: ExampleDatabases,
    command: Sequence[str],
    *,
    environment: Mapping[str, str] | None = None,
    folder: Path = EXAMPLES,
    descriptors: Sequence[int] = (),
    graceful: bool = True,
) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Run a program of this virtual environment for the duration of the block.

    Yield the process and its output file. On exit it is asked to stop, which must succeed, or
    killed.
    """
    output = shop.folder / f"{command[0]}.out"
    with output.open("wb") as file:
        process = subprocess.Popen(
            [Path(sys.executable).with_name(command[0]), *command[1:]],
            cwd=folder,
            env=example_environment(shop, environment),
            stdout=file,
            stderr=subprocess.STDOUT,
            pass_fds=descriptors,
        )
    try:
        yield process, output
        if graceful:
            process.send_signal(signal.SIGTERM)
            assert process.wait(STOP_TIMEOUT) in (0, -signal.SIGTERM)
    except BaseException as error:
        error.add_note(output.read_text(errors="replace")[-8000:])
        raise
    finally:
        kill_all(process)


def reset_database(url: str, tables: str) -> None:
    """Roll back whatever an earlier test left in the database, and recreate its tables."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        for gid in gids(url):
            connection.execute(f"ROLLBACK PREPARED '{gid}'".encode())
        connection.execute(tables.encode())


def example_environment(
    shop: ExampleDatabases, more: Mapping[str, str] | None = None
) -> dict[str, str]:
    """The environment in which an example runs."""
    path = os.pathsep.join((str(ROOT), str(EXAMPLES)))
    return {
        **os.environ,
        **shop.environment,
        "PYTHONPATH": path,
        "HOME": str(shop.folder),  # gunicorn has a socket there
        **(more or {}),
    }


def kill_all(process: subprocess.Popen[bytes]) -> None:
    """SIGKILL the process and its children, if it still runs."""
    if process.poll() is None:
        children = child_pids(process.pid)
        process.kill()
        process.wait()
        for child in children:
            try:
                os.kill(child, signal.SIGKILL)
            except ProcessLookupError:
                continue


def child_pids(process_id: int) -> list[int]:
    try:
        output = Path(f"/proc/{process_id}/task/{process_id}/children").read_text()
    except FileNotFoundError:
        return []
    return [int(item) for item in output.split()]


def check_django_transfers(server: Server, shop: ExampleDatabases) -> None:
    """Check the Django example's synchronous views, which use the ORM's connection."""
    with ThreadPoolExecutor(8) as threads:
        answers = list(
            threads.map(
                lambda n: server.post("/transfers", f"k{n}", source=f"a{n}", target="b", amount=n),
                range(8),
            )
        )
    assert [(item.status_code, item.text) for item in answers] == [
        (200, f'{{"balance": {BALANCE - n}}}') for n in range(8)
    ]
    repeated = server.post("/transfers", "k1", source="a1", target="b", amount=1)
    assert (repeated.status_code, repeated.text) == (200, answers[1].text)
    assert server.post("/transfers", "k9", source="nobody", target="b", amount=1).status_code == 404
    assert server.post("/transfers", source="a1", target="b", amount=1).status_code == 400
    assert shop.entries() == {f"k{n}": 1 for n in range(8)}
