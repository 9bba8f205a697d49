"""A transaction parked by a removed participant or a damaged record does not block others."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.model import ABORT, TransactionId
from tests.integration.commands.running import run_json
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment
from tests.support.coordinator.orphans import leave_prepared
from tests.support.waiting import until


def results(recovered: dict[str, Any]) -> dict[str, str]:
    return {row["transaction"]: row["result"] for row in recovered["transactions"]}


def without_ledger(config: Path) -> Path:
    """Return a copy of the configuration without the participant `ledger`."""
    head, _, _ = config.read_text().partition("[participants.ledger]")
    path = config.with_name("without-ledger.toml")
    path.touch(mode=0o600)
    path.write_text(head)
    return path


def test_removed_participant_parks_only_its_transactions(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    before = [item.balance(ACCOUNT) for item in stage.databases]
    decided = leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)[0].transaction
    undecided = leave_prepared(config, *stage.databases, account=ACCOUNT + 1)[0].transaction
    other = leave_prepared(config, stage.accounts, account=ACCOUNT + 2)[0].transaction
    removed = without_ledger(config)

    recovered = run_json(removed, capsys, "recover")
    assert recovered["exit_code"] == 3 and recovered["in_doubt"] == [decided]
    assert results(recovered) == {
        decided: "parked: not configured here: ledger",
        undecided: "rolled back",
        other: "rolled back",
    }
    assert stage.accounts.prepared() == [] and len(stage.ledger.prepared()) == 2
    assert stage.accounts.balance(ACCOUNT) == before[0] + 1
    assert main(["recover", "--config", str(removed)]) == 3
    output, errors = capsys.readouterr()
    assert decided in output and "parked: " in output
    assert errors.startswith(f"syncpoint: transaction {decided} is parked: ledger is not ")
    assert errors.count("\n") == 1 and "back into the configuration" in errors

    (listed,) = run_json(removed, capsys, "list")["transactions"]
    states = {item["participant"]: item["state"] for item in listed["branches"]}
    assert (listed["transaction"], listed["state"]) == (decided, "in-doubt")
    assert states == {"accounts": "ended", "ledger": "not configured"}
    detail = run_json(removed, capsys, "show", decided)
    assert "by a process that has ledger, which is not configured here" in detail["next"]
    (holds,) = (item["holds"] for item in detail["branches"] if item["participant"] == "ledger")
    assert holds == "unknown: not configured"
    assert main(["drain", "--timeout", "0", "--config", str(removed)]) == 3
    assert "ledger not configured" in capsys.readouterr().err

    assert run_json(config, capsys, "recover")["exit_code"] == 0
    assert stage.prepared() == []
    assert [item.balance(ACCOUNT) for item in stage.databases] == [item + 1 for item in before]


def damage(config: Path, *transactions: TransactionId) -> None:
    (log,) = config.parent.glob("*.db")
    with closing(sqlite3.connect(log)) as database:
        for transaction in transactions:
            changed = database.execute(
                "UPDATE record SET decision = x'02ff' WHERE id = ?",
                (pack_transaction(transaction),),
            )
            assert changed.rowcount == 1
        database.commit()


def test_damaged_record_parks_only_its_transaction(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    """One record is unfinished; the other does not appear in a scan of unfinished records."""
    (first,) = leave_prepared(config, stage.ledger, account=ACCOUNT, commit=True)
    (aborted,) = leave_prepared(config, stage.accounts, account=ACCOUNT)
    (sound,) = leave_prepared(config, stage.ledger, account=ACCOUNT + 1, commit=True)
    (undecided,) = leave_prepared(config, stage.accounts, account=ACCOUNT + 1)
    damaged = {first.transaction, aborted.transaction}
    asyncio.run(record_abort(config, aborted.transaction))
    damage(config, *damaged)

    recovered = run_json(config, capsys, "recover", "--wait", "60")  # returns without waiting
    assert recovered["exit_code"] == 4 and recovered["unreadable"].keys() == damaged
    outcomes = results(recovered)
    assert outcomes[sound.transaction] == "committed"
    assert outcomes[undecided.transaction] == "rolled back"
    assert all(
        outcomes[transaction].startswith("parked: its record cannot be read")
        for transaction in damaged
    )
    assert set(stage.prepared()) == {str(first), str(aborted)}

    views = run_json(config, capsys, "list", "--state", "needs-person")["transactions"]
    assert {view["transaction"] for view in views} == damaged
    assert {view["phase"] for view in views} == {"unreadable"}
    for transaction in damaged:
        detail = run_json(config, capsys, "show", transaction)
        assert (detail["decision"], detail["acts"]) == ("unreadable", "person")
        assert detail["next"].startswith("nothing: its record cannot be read (")
        rejection = run_json(config, capsys, "resolve", transaction, "abort", "--reason", "x")
        assert rejection["exit_code"] == 4 and "cannot be read" in rejection["refused"]
    assert set(stage.prepared()) == {str(first), str(aborted)}
    asyncio.run(check_service_keeps_sweeping(config, stage))

    for xid, database in ((first, stage.ledger), (aborted, stage.accounts)):
        database.commit_prepared(str(xid))


async def record_abort(config: Path, transaction: TransactionId) -> None:
    coordinator = Coordinator.from_config(config)
    await coordinator.open(sweep=False)
    await coordinator._require_engine().log.propose(Proposal(transaction, ABORT))
    await coordinator.close()


async def check_service_keeps_sweeping(config: Path, stage: DatabaseEnvironment) -> None:
    """Check that a service's sweep recovers a new crash despite the damaged records."""
    async with Coordinator.from_config(config):
        (xid,) = await asyncio.to_thread(
            lambda: leave_prepared(config, stage.ledger, account=ACCOUNT + 1, commit=True)
        )
        await until(lambda: str(xid) not in stage.ledger.prepared())
