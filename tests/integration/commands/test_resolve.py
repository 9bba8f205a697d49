"""`syncpoint resolve` on real servers: permitted resolutions, and those that the log forbids."""

from __future__ import annotations

import asyncio
import getpass
import sys
from pathlib import Path

import pytest

from syncpoint import Status, TransactionAborted
from syncpoint._demo.apps.transfer import MOVE
from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.log.base import OperatorDecision
from syncpoint.postgres import PostgreSQL
from tests.integration.commands.running import run_in_thread, run_json, stopped
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment
from tests.support.coordinator.orphans import leave_prepared, resolve_manually
from tests.support.waiting import until

REASON = ("--reason", "the other side says so")


def resolve(config: Path, *arguments: str) -> int:
    return main(["resolve", *arguments, "--config", str(config)])


def operator_decisions(config: Path) -> list[OperatorDecision]:
    async def read() -> list[OperatorDecision]:
        coordinator = Coordinator.from_config(config)
        await coordinator.open(sweep=False, tolerate_unreachable=True)
        try:
            return list(await coordinator._require_engine().log.operator_decisions())
        finally:
            await coordinator.close()

    return asyncio.run(read())


def test_resolve_aborts_undecided_transaction(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    total = stage.total()
    transaction = leave_prepared(config, *stage.databases, account=ACCOUNT)[0].transaction
    assert resolve(config, transaction, "abort", *REASON, "--dry-run") == 0
    output = capsys.readouterr().out
    assert output.startswith("dry run, nothing was changed: ")
    assert "abort would be proposed; to be rolled back in accounts, ledger" in output
    assert len(stage.prepared()) == 2 and operator_decisions(config) == []
    resolution = run_json(config, capsys, "resolve", transaction, "abort", *REASON)
    assert resolution["said"].endswith("abort is recorded; rolled back in accounts, ledger")
    assert (resolution["exit_code"], resolution["refused"], resolution["left"]) == (0, "", "")
    assert stage.prepared() == [] and stage.total() == total
    (decision,) = operator_decisions(config)
    assert (decision.subject, decision.reason) == (transaction, REASON[1])
    assert decision.by.startswith(f"{getpass.getuser()}@")
    assert resolution["word"]["by"] == decision.by
    assert main(["show", transaction, "--config", str(config)]) == 0
    page = capsys.readouterr().out
    assert "decision      abort\n" in page
    assert f"operator      roll back, by {decision.by}" in page and page.count(REASON[1]) == 1
    assert resolve(config, transaction, "abort", *REASON) == 0, "repeating it changes nothing"
    assert "abort is recorded; nothing of it is prepared" in capsys.readouterr().out


def test_resolve_rejects_abort_of_committed_transaction(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, amount=7, commit=True)
    before = stage.ledger.balance(ACCOUNT)
    for options in ((), ("--dry-run",)):
        assert resolve(config, xid.transaction, "abort", *REASON, *options) == 4
        output, errors = capsys.readouterr()
        assert output == "" and errors.count("\n") == 1
        assert (
            f"{xid.transaction} is committed, which cannot be undone" in errors
            and f"recover --config {config}` does it" in errors
        )
    assert stage.prepared() == [str(xid)] and operator_decisions(config) == []
    assert main(["recover", "--config", str(config)]) == 0
    assert stage.ledger.balance(ACCOUNT) == before + 7


def test_resolve_abort_leaves_unreachable_branch_to_sweep(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    transaction = leave_prepared(config, *stage.databases, account=ACCOUNT)[0].transaction
    with stopped(stage.ledger):
        assert resolve(config, transaction, "abort", *REASON) == 3
    output, errors = capsys.readouterr()
    assert "abort is recorded; to be rolled back in accounts" in output
    assert errors.startswith("syncpoint: participant ledger cannot be reached: ")
    assert errors.splitlines()[0].count("cannot be reached") == 1
    assert errors.count("\n") == 1 and "syncpoint recover" in errors
    assert stage.accounts.prepared() == [] and len(stage.ledger.prepared()) == 1
    assert main(["recover", "--config", str(config)]) == 0
    assert stage.prepared() == []


def test_resolve_completes_each_branch_below_horizon(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    before = [item.balance(ACCOUNT) for item in stage.databases]
    accounts, ledger = leave_prepared(
        config, *stage.databases, account=ACCOUNT, amount=5, forgotten=True
    )
    transaction = accounts.transaction
    assert resolve(config, transaction, "abort", *REASON) == 4
    errors = capsys.readouterr().err
    assert "the log has purged" in errors and "--branch B" in errors
    assert operator_decisions(config) == []
    assert resolve(config, transaction, "--branch", ledger.branch, "commit", *REASON) == 4
    assert "is not quarantined" in capsys.readouterr().err, "only after a sweep has looked twice"

    recovered = run_json(config, capsys, "recover")
    assert recovered["exit_code"] == 4 and recovered["quarantined"] == 2
    detail = run_json(config, capsys, "show", transaction)
    options = f"--reason TEXT --config {config}"
    commands = [f"syncpoint resolve {transaction} --branch {item.branch} {method} {options}"
                for item in (accounts, ledger) for method in ("commit", "rollback")]  # fmt: skip
    assert detail["commands"] == commands and detail["acts"] == "person"
    assert [c for item in recovered["incidents"] for c in item["commands"]] == commands
    assert {item["kind"] for item in recovered["incidents"]} == {"quarantined"}

    assert main([*commands[0].split()[1:], "--dry-run"]) == 0
    assert "would be resolved by commit" in capsys.readouterr().out
    assert len(stage.prepared()) == 2 and operator_decisions(config) == []
    assert main([*commands[0].replace("TEXT", "why").split()[1:]]) == 0
    assert f"branch {accounts.branch} of accounts: resolved by commit" in capsys.readouterr().out
    assert stage.prepared() == [str(ledger)]
    assert stage.accounts.balance(ACCOUNT) == before[0] + 5
    assert [decision.subject for decision in operator_decisions(config)] == [str(accounts)]

    arguments = ("resolve", transaction, "--branch", ledger.branch, "rollback", *REASON)
    resolution = run_json(config, capsys, *arguments)
    assert resolution["exit_code"] == 0 and resolution["ending"]["kind"] == "finished"
    assert "it conflicts with an earlier operator decision: commit" in resolution["said"]
    assert stage.prepared() == [] and stage.ledger.balance(ACCOUNT) == before[1]
    assert main(["recover", "--config", str(config)]) == 0
    detail = run_json(config, capsys, "show", transaction)
    assert (detail["state"], detail["phase"], detail["acts"]) == ("finished", "forgotten", "nobody")
    assert [decision["reason"] for decision in detail["words"]] == ["why", REASON[1]]
    (listed,) = run_json(config, capsys, "list", "--all")["transactions"]
    assert listed["transaction"] == transaction
    assert run_json(config, capsys, "list")["transactions"] == []


def test_resolve_rejects_missing_quarantined_branch(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, forgotten=True)
    assert main(["recover", "--config", str(config)]) == 4
    resolve_manually(stage.ledger.url, "ROLLBACK", xid)
    capsys.readouterr()
    assert resolve(config, xid.transaction, "--branch", xid.branch, "rollback", *REASON) == 4
    errors = capsys.readouterr().err
    assert "is not prepared in ledger any more" in errors and "syncpoint forget" in errors
    assert operator_decisions(config) == []
    detail = run_json(config, capsys, "show", xid.transaction)
    forget = f"syncpoint forget {xid.transaction} --reason TEXT --config {config}"
    assert detail["commands"] == [forget]


def test_resolve_rejects_branch_on_unreachable_server(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, forgotten=True)
    assert main(["recover", "--config", str(config)]) == 4
    capsys.readouterr()
    with stopped(stage.ledger):
        assert resolve(config, xid.transaction, "--branch", xid.branch, "commit", *REASON) == 1
    errors = capsys.readouterr().err
    assert errors.startswith("syncpoint: participant ledger cannot be reached: ")
    assert errors.splitlines()[0].count("cannot be reached") == 1
    assert errors.count("\n") == 1 and "nothing was recorded" in errors
    assert operator_decisions(config) == []
    assert resolve(config, xid.transaction, "--branch", xid.branch, "rollback", *REASON) == 0
    assert stage.prepared() == []


async def test_resolve_works_while_service_runs(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    (xid,) = await asyncio.to_thread(
        lambda: leave_prepared(config, stage.ledger, account=ACCOUNT, amount=3, forgotten=True)
    )
    balance = stage.ledger.balance(ACCOUNT)
    coordinator = Coordinator.from_config(config)
    accounts = coordinator.participants[0]
    assert isinstance(accounts, PostgreSQL)
    async with coordinator:
        await until(coordinator._require_engine().log.incidents)
        arguments = (xid.transaction, "--branch", xid.branch, "commit", *REASON)
        assert await run_in_thread("resolve", *arguments, "--config", str(config)) == 0
        assert "resolved by commit" in capsys.readouterr().out
        assert stage.ledger.balance(ACCOUNT) == balance + 3
        with pytest.raises(TransactionAborted, match="abort"):
            async with coordinator.transaction(timeout=120) as transaction:
                connection = await accounts.connection()
                await connection.execute(MOVE, (1, ACCOUNT))
                arguments = (transaction.id, "abort", *REASON, "--config", str(config))
                assert await run_in_thread("resolve", *arguments) == 0
                assert "nothing of it is prepared" in capsys.readouterr().out
        assert await coordinator.status(transaction.id) is Status.ABORTED
        assert (await coordinator.recover()).incidents == []


def test_resolve_accepts_app_option(
    config: Path,
    stage: DatabaseEnvironment,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT)
    (config.parent / "resolved_of_test.py").write_text(
        "from syncpoint import Coordinator\n"
        f"coordinator = Coordinator.from_config({str(config)!r})\n"
    )
    monkeypatch.chdir(config.parent)
    monkeypatch.setattr(sys, "path", list(sys.path))
    application = ("--app", "resolved_of_test:coordinator")
    assert main(["show", xid.transaction, *application]) == 0
    assert main(["resolve", xid.transaction, "abort", *REASON, *application]) == 0
    assert "rolled back in ledger" in capsys.readouterr().out and stage.prepared() == []
    assert main(["forget", xid.transaction, *REASON, *application]) == 0


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["ID", "commit", "--reason", "x"], "can only be proposed for abort"),
        (["ID", "rollback", "--reason", "x"], "can only be proposed for abort"),
        (["ID", "--branch", "B", "abort", "--reason", "x"], "write commit or rollback"),
        (["ID", "--branch", "ledger", "commit", "--reason", "x"], "sixteen hexadecimal digits"),
        (["ID", "abort"], "Missing option '--reason'"),
        (["ID", "abort", "--reason", " \n "], "--reason is empty"),
        (
            ["ID", "abort", "--reason", "x" * 1_001],
            "--reason has 1001 characters: use at most 1000",
        ),
        (["order-1", "abort", "--reason", "x"], "'order-1' is not a transaction id"),
        (["ID"], "see `syncpoint resolve --help`"),
    ],
)
def test_resolve_invalid_arguments_exit_2(
    arguments: list[str], said: str, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    replaced = {"ID": "0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11", "B": "0" * 16}
    assert resolve(config, *(replaced.get(item, item) for item in arguments)) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1 and said in errors
