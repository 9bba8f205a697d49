"""The present code continues from data of 0.1.0: in-doubt transactions, keys and sagas."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint._operations.server.audit import AuditLog
from tests.released.daemon import daemon
from tests.released.processes import Process
from tests.released.versions import RELEASE_0_1_0, leave_shop_unfinished, run, unpack_data
from tests.support.servers.etcd import new_prefix
from tests.support.servers.kafka import new_topic, read_committed

COMMAND_SERVER = """
import contextlib, io, json, sys
from syncpoint._operations.cli import main

for line in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = main([*json.loads(line), "--app", "shop:coordinator"])
    print(json.dumps({"result": [code, output.getvalue()]}), flush=True)
"""


class Shop(Process):
    """The directory that processes of a release left, and one version's command line on it."""

    def __init__(self, version: Path, folder: Path, log: str = "") -> None:
        self.version = version
        self.folder = folder
        self.variables = {"SHOP": str(folder), "SHOP_LOG": log, "SHOP_MENDED": "yes"}
        super().__init__(
            version,
            "-c",
            COMMAND_SERVER,
            cwd=folder,
            variables=self.variables,
            programs=RELEASE_0_1_0,
        )

    @property
    def ids(self) -> dict[str, str]:
        return json.loads((self.folder / "ids.json").read_text())

    def cli(self, *arguments: str) -> str:
        code, output = self.call(*arguments)
        assert code == 0, (arguments, output)
        return output

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cli(*arguments, "--json"))

    def finish(self) -> None:
        """Recover in-doubt transactions from the log, then resolve those that need an operator."""
        assert self.json("sagas", "show", "sleeping")["state"] == "RUNNING"
        self.cli("sagas", "resume", "parked", "--reason", "the code is mended")
        run(self.version, RELEASE_0_1_0 / "finish.py", cwd=self.folder, variables=self.variables)
        ids = self.ids
        needs_attention = {row["transaction"] for row in self.json("list")["transactions"]}
        assert needs_attention == {ids["quarantined"], ids["broken"]}
        for branch in self.json("show", ids["quarantined"])["branches"]:
            order = ("--branch", branch["branch"], "rollback", "--reason", "nothing was sent")
            self.cli("resolve", ids["quarantined"], *order)
        self.cli("forget", ids["broken"], "--reason", "put there by hand")
        self.cli("recover")
        assert "the customer has left" in self.cli("show", ids["resolved"])
        assert not list(self.folder.glob("*/*.prepared"))


@pytest.fixture
def shop(present: Path, tmp_path: Path) -> Iterator[Shop]:
    with Shop(present, unpack_data(tmp_path)) as shop:
        yield shop


def test_data_of_0_1_0_is_finished_in_sqlite(shop: Shop) -> None:
    shop.finish()


@pytest.mark.long
def test_data_of_0_1_0_is_finished_in_etcd(
    v0_1_0: Path, present: Path, etcd: Any, tmp_path: Path
) -> None:
    log = etcd.url(new_prefix())
    leave_shop_unfinished(v0_1_0, tmp_path, SHOP_LOG=log)
    with Shop(present, tmp_path, log) as shop:
        shop.finish()


@pytest.mark.long
def test_shop_of_0_2_0_is_finished(v0_2_0: Path, present: Path, tmp_path: Path) -> None:
    """Covers what the depot lacks: parked sagas, incidents, operator decisions, the audit log."""
    leave_shop_unfinished(v0_2_0, tmp_path)
    with Shop(present, tmp_path) as shop:
        shop.finish()
        shop.cli("audit", "verify")
        assert [token["name"] for token in shop.json("token", "list")] == ["ann"]


def test_tokens_and_audit_log_of_0_1_0_stay_usable(shop: Shop) -> None:
    audited = shop.json("audit", "list")
    assert [row["action"] for row in audited] == ["revoke token"] * 2 + ["create token"] * 4
    with daemon(shop.version, shop.folder) as client:
        response = client.get("/api/v1/overview")
        assert response.status_code == 200, response.text
    shop.cli("token", "create", "eve", "--role", "reader")
    shop.cli("audit", "verify", "--last", audited[0]["hash"])
    assert [row["name"] for row in shop.json("token", "list")] == ["ann", "eve"]

    (file,) = shop.folder.glob("*.access/audit.jsonl")
    ann = Principal("ann", Role.RESOLVER, "token")
    AuditLog(file).write(ann, "abort-many", "all", "the host is gone", targets=["t1", "t2"])
    shop.cli("token", "revoke", "eve")
    assert shop.json("audit", "list")[2]["action"] == "abort-many"
    shop.cli("audit", "verify")


async def test_outbox_of_0_1_0_is_relayed(v0_1_0, present, database, broker, tmp_path):
    topic = new_topic(broker)
    variables = {
        "LEDGER_URL": database,
        "SYNCPOINT_LOG": f"sqlite:///{tmp_path}/log.db",
        "TOPIC": topic,
        "KAFKA_SERVERS": broker.bootstrap_servers,
    }
    program = shutil.copy(RELEASE_0_1_0 / "outbox.py", tmp_path)
    app = ("events", "--app", "outbox:coordinator")
    run(v0_1_0, "-m", "coordinator", "outbox", "create", *app, cwd=tmp_path, variables=variables)
    run(v0_1_0, program, cwd=tmp_path, variables=variables)
    relay = ("-m", "syncpoint", "outbox", "relay", *app, "--once")
    run(present, *relay, cwd=tmp_path, variables=variables)
    (record,) = await read_committed(broker.bootstrap_servers, topic)
    assert (record.key, record.value) == (b"key", b"left")
    assert ("kind", b"order") in record.headers
