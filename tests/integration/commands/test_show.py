"""`syncpoint show ID` on real servers: the log record next to the state of the databases."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import sql

from syncpoint._demo.apps.transfer import BEFORE_DECISION, BETWEEN_COMMITS, MOVE
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.model import Xid
from syncpoint.postgres import PostgreSQL
from tests.integration.commands.running import crash, stopped
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment, service

YOUNGEST = "ffffffff-ffff-7fff-bfff-ffffffffffff"
OLDEST = "00000000-0000-7000-8000-000000000000"


def parse_xid(gid: str) -> Xid:
    xid = Xid.parse(gid)
    assert xid is not None
    return xid


def show_json(config: Path, transaction: str, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """Return the output of `show --json`, asserting that it is exactly one line."""
    capsys.readouterr()
    assert main(["show", transaction, "--config", str(config), "--json"]) == 0
    output, _ = capsys.readouterr()
    assert output.count("\n") == 1
    detail: dict[str, Any] = json.loads(output)
    return detail


def branches(detail: dict[str, Any]) -> dict[str, tuple[str, str]]:
    """Return the recorded and the current state of each branch, by participant."""
    return {
        branch["participant"]: (branch["recorded"], branch["holds"])
        for branch in detail["branches"]
    }


def test_show_half_committed_transaction(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    transaction = parse_xid(gid).transaction
    detail = show_json(config, transaction, capsys)
    assert (detail["decision"], detail["attachment_bytes"]) == ("commit", 0)
    assert branches(detail)["ledger"] == ("to be ended", "prepared")
    assert branches(detail)["accounts"][1] == "nothing prepared"
    recover = f"syncpoint recover --config {config}"
    assert detail["next"].startswith(f"no service runs: with `{recover}`, ")
    assert detail["next"].endswith(" it is committed")
    assert (detail["acts"], detail["commands"]) == ("person", [recover])
    assert main(["show", transaction, "--config", str(config)]) == 0
    page = capsys.readouterr().out
    lines = (f"transaction   {transaction}\n", "decision      commit\n", detail["next"])
    for line in (*lines, f"command       {recover}\n"):
        assert line in page
    assert stage.prepared() == [gid], "showing changes nothing"
    with IdleMember(config):
        detail = show_json(config, transaction, capsys)
    assert detail["next"] == "with a sweep of a service, every 1 s, it is committed"
    assert (detail["acts"], detail["within_seconds"], detail["commands"]) == ("sweep", 1.0, [])
    assert main(["recover", "--config", str(config)]) == 0
    detail = show_json(config, transaction, capsys)
    assert (detail["state"], detail["phase"], detail["ended"]) == ("finished", "committed", 2)
    assert branches(detail)["ledger"] == ("ended", "nothing prepared")
    assert detail["next"].startswith("nothing: it has committed everywhere")


class IdleMember:
    """A member that does nothing while the block runs."""

    def __init__(self, config: Path) -> None:
        self._runner = asyncio.Runner()
        self._coordinator = Coordinator.from_config(config)

    def __enter__(self) -> None:
        self._runner.run(self._coordinator.open(sweep=False))

    def __exit__(self, *_: object) -> None:
        self._runner.run(self._coordinator.close())
        self._runner.close()


def test_show_undecided_transaction(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    with stopped_at(*service(config, BEFORE_DECISION)):
        transaction = parse_xid(stage.prepared()[0]).transaction
        detail = show_json(config, transaction, capsys)
        assert (detail["state"], detail["owner_alive"]) == ("in-flight", True)
        assert detail["next"].startswith("its owner continues it")
        # If a heartbeat has listed the transfer, the limit is the rest of its timeout.
        limit = 30 if "for at most" in detail["next"] else 10
        assert detail["acts"] == "owner" and 0 < detail["within_seconds"] <= limit
        abort = f"syncpoint resolve {transaction} abort --reason TEXT --config {config}"
        assert detail["commands"] == [abort]
    detail = show_json(config, transaction, capsys)
    assert (detail["state"], detail["owner_alive"]) == ("in-doubt", False)
    assert detail["decision"] == "nothing"
    assert set(branches(detail).values()) == {("nothing", "prepared")}
    assert "is rolled back, unless a commit is recorded first" in detail["next"]
    assert len(stage.prepared()) == 2
    assert main(["recover", "--config", str(config)]) == 0


def test_show_transaction_waiting_for_unreachable_server(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    with stopped(stage.ledger):
        detail = show_json(config, parse_xid(gid).transaction, capsys)
    assert branches(detail)["ledger"] == ("to be ended", "unknown: unreachable")
    assert detail["next"].endswith(", once ledger can be reached")
    assert detail["commands"] == [f"syncpoint recover --wait 60 --config {config}"]
    assert list(detail["unreachable"]) == ["ledger"]
    assert main(["recover", "--config", str(config)]) == 0


def test_show_heuristic_rollback(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    with psycopg.connect(stage.ledger.url, autocommit=True) as connection:
        connection.execute(sql.SQL("ROLLBACK PREPARED {}").format(gid))
    assert main(["recover", "--config", str(config)]) == 4
    detail = show_json(config, parse_xid(gid).transaction, capsys)
    assert detail["state"] == "needs-person"
    evidence = {branch["participant"]: branch["evidence"] for branch in detail["branches"]}
    assert evidence["accounts"] == "" and "another client rolled it back" in evidence["ledger"]
    assert "repair them manually" in detail["next"] and detail["acts"] == "person"
    forget = f"syncpoint forget {detail['transaction']} --reason TEXT --config {config}"
    assert detail["commands"] == [forget]


def test_show_unreadable_record(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    crash(config, BETWEEN_COMMITS)
    (gid,) = stage.ledger.prepared()
    transaction = parse_xid(gid).transaction
    (log,) = config.parent.glob("*.db")
    with closing(sqlite3.connect(log)) as database:
        (original,) = database.execute("SELECT decision FROM record").fetchone()
        database.execute("UPDATE record SET decision = x'02ff'")
        database.commit()
        detail = show_json(config, transaction, capsys)
        assert (detail["state"], detail["phase"]) == ("needs-person", "unreadable")
        assert branches(detail) == {"ledger": ("unreadable", "prepared")}
        assert detail["next"].startswith("nothing: its record cannot be read (")
        assert main(["drain", "--config", str(config), "--timeout", "0"]) == 3
        assert f"{transaction} remains, unreadable" in capsys.readouterr().err
        database.execute("UPDATE record SET decision = ?", (original,))
        database.commit()
    assert main(["drain", "--config", str(config)]) == 0


def test_show_attachment_size(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    async def keep_result() -> str:
        coordinator = Coordinator.from_config(config)

        @coordinator.transactional(idempotency_key=lambda: "order-1", record_result=True)
        async def transfer() -> str:
            for participant in coordinator.participants:
                assert isinstance(participant, PostgreSQL)
                connection = await participant.connection()
                await connection.execute(MOVE, (0, ACCOUNT))
            return "x" * 1000

        async with coordinator:
            return await transfer()

    assert len(asyncio.run(keep_result())) == 1000
    assert main(["list", "--all", "--config", str(config), "--json"]) == 0
    (view,) = json.loads(capsys.readouterr().out)["transactions"]
    detail = show_json(config, view["transaction"], capsys)
    assert detail["decision"] == "commit" and 1000 <= detail["attachment_bytes"] < 1100


@pytest.mark.usefixtures("made_log")
@pytest.mark.parametrize(
    ("transaction", "said"),
    [(YOUNGEST, "nothing is recorded and nothing prepared"), (OLDEST, "older than what the log")],
)
def test_show_unknown_transaction_exits_5(
    transaction: str, said: str, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["show", transaction, "--config", str(config), "--json"]) == 5
    output, errors = capsys.readouterr()
    detail = json.loads(output)
    assert (detail["transaction"], detail["exit_code"]) == (transaction, 5) and said in detail[
        "why"
    ]
    assert errors == f"syncpoint: no transaction {transaction}: {detail['why']}\n"


@pytest.mark.usefixtures("made_log")
def test_show_invalid_id_exits_2(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["show", "order-1", "--config", str(config)]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert "'order-1' is not a transaction id" in errors and "syncpoint list" in errors
