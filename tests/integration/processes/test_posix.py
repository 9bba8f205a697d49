"""Syncpoint in a subprocess whose Python lacks the POSIX-only names, as on Windows."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support.tools import ROOT

OPTIONS = ("--asyncio-mode=auto", "--tb=short", "--assert=plain")

APPLICATION_TESTS = """
import importlib, pkgutil, socket
import pytest
import syncpoint
from syncpoint import ConfigurationError, Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint.participants.memory import Memory
from syncpoint.postgres import PostgreSQL
from syncpoint.testing.fixtures import *

def test_every_module_imports():
    modules = [module.name for module in pkgutil.walk_packages(syncpoint.__path__, "syncpoint.")]
    assert len(modules) > 300
    for name in modules:
        if not name.endswith("__main__"):
            importlib.import_module(name)

def test_declaring_an_unsupported_log_is_allowed():
    Coordinator("sqlite:///shop.db", cluster="shop")

def test_synchronous_saga_with_transaction_and_lock(syncpoint_coordinator):
    a, b = Memory("a"), Memory("b")
    coordinator = syncpoint_coordinator(a, b)
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    def step() -> None:
        with coordinator.blocking.lock("stock"), coordinator.blocking.transaction():
            a.blocking.put("key", 1)
            b.blocking.put("key", 2)

    @sagas.saga
    def saga() -> None:
        step()

    saga()
    coordinator.blocking.close()
    assert (a.committed, b.committed) == ({"key": 1}, {"key": 2})

async def test_asynchronous_transaction_with_lock(syncpoint_coordinator):
    a, b = Memory("a"), Memory("b")
    async with syncpoint_coordinator(a, b) as coordinator:
        async with coordinator.lock("stock"), coordinator.transaction():
            await a.put("key", 1)
            await b.put("key", 2)
    assert (a.committed, b.committed) == ({"key": 1}, {"key": 2})

reserved = socket.create_server(("127.0.0.1", 0))
URL = f"postgresql://127.0.0.1:{reserved.getsockname()[1]}/shop"

@pytest.mark.parametrize("log, participants, feature", [
    ("sqlite:///shop.db", [], "the SQLite log"),
    (URL, [], "a decision log in PostgreSQL"),
    ("memory:", [PostgreSQL("a", URL)], "participant 'a'"),
])
def test_open_is_rejected(log, participants, feature):
    with pytest.raises(ConfigurationError, match=f"{feature} needs a POSIX system.*WSL"):
        Coordinator(log, cluster="shop", participants=participants).blocking.open()

def test_embedded_servers_are_rejected():
    from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
    from syncpoint.participants.kafka.embedded import Brokers
    from syncpoint.participants.postgres.embedded import EmbeddedServer

    for server in (EmbeddedServer(), Brokers(), EmbeddedEtcd()):
        with pytest.raises(ConfigurationError, match="embedded.*WSL"), server:
            pass

def test_help(capsys):
    assert main(["--help"]) == 0
    assert "recover" in capsys.readouterr().out

@pytest.mark.parametrize("command", [
    "demo", "bench", "serve", "check", "list", "recover",
    "token create me --role reader", "log backup copy.db",
])
def test_command_is_rejected(command, capsys):
    with open("syncpoint.toml", "w") as file:
        file.write('log = "sqlite:///shop.db"\\ncluster = "shop"\\n')
    open("shop.db", "w").close()
    assert main(command.split()) != 0
    assert "WSL" in "".join(capsys.readouterr())
"""


def test_without_posix_memory_features_work_and_others_are_rejected(tmp_path):
    (tmp_path / "test_application.py").write_text(APPLICATION_TESTS)
    program = "import tests.support.without_posix, pytest; raise SystemExit(pytest.main())"
    result = subprocess.run(
        [sys.executable, "-c", program, "-p", "pytest_asyncio.plugin", *OPTIONS],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
