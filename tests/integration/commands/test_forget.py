"""`syncpoint forget` on real servers: an operator acknowledges an incident, which is recorded."""

from __future__ import annotations

from pathlib import Path

import pytest

from syncpoint._operations.cli import main
from tests.integration.commands.running import run_json, stopped
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment
from tests.support.coordinator.orphans import leave_prepared, resolve_manually

REASON = ("--reason", "ticket 17: mended by hand")


def forget(config: Path, transaction: str, *options: str) -> int:
    return main(["forget", transaction, *REASON, "--config", str(config), *options])


def test_forget_acknowledges_heuristic_outcome(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    accounts, ledger = leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)
    transaction = ledger.transaction
    resolve_manually(stage.ledger.url, "ROLLBACK", ledger)
    recovered = run_json(config, capsys, "recover")
    assert recovered["exit_code"] == 4
    (incident,) = recovered["incidents"]
    assert (incident["branch"], incident["participant"]) == (ledger.branch, "ledger")
    assert incident["kind"] == "heuristic hazard" and incident["transaction"] == transaction
    command = f"syncpoint forget {transaction} --reason TEXT --config {config}"
    assert (
        incident["commands"]
        == run_json(config, capsys, "show", transaction)["commands"]
        == [command]
    )
    assert main(["recover", "--config", str(config)]) == 4
    output, errors = capsys.readouterr()
    assert f"  run: {command}\n" in output and "1 needing attention." in output
    assert errors.count("\n") == 1

    assert forget(config, transaction) == 0
    output, errors = capsys.readouterr()
    assert output == f"acknowledged: branch {ledger.branch} of ledger, heuristic hazard\n"
    assert errors == ""
    assert main(["recover", "--config", str(config)]) == 0
    assert run_json(config, capsys, "list")["transactions"] == []
    (retained,) = run_json(config, capsys, "list", "--all")["transactions"]
    assert (retained["transaction"], retained["state"], retained["phase"]) == (
        transaction, "finished", "committed",
    )  # fmt: skip
    detail = run_json(config, capsys, "show", transaction)
    (decision,) = detail["words"]
    assert "except perhaps in ledger (acknowledged by " in detail["next"]
    recorded = {row["participant"]: row["recorded"] for row in detail["branches"]}
    assert recorded["ledger"] == "acknowledged"
    assert (decision["subject"], decision["verdict"], decision["reason"]) == (
        str(ledger),
        None,
        REASON[1],
    )
    assert main(["show", transaction, "--config", str(config)]) == 0
    assert f"operator      acknowledge branch {ledger.branch}, by " in capsys.readouterr().out
    assert accounts.branch != ledger.branch and stage.prepared() == []

    assert forget(config, transaction) == 0
    assert "there is nothing to acknowledge" in capsys.readouterr().out


def test_forget_rejects_prepared_branch_and_suggests_resolve(
    config: Path, stage: DatabaseEnvironment, capsys: pytest.CaptureFixture[str]
) -> None:
    (xid,) = leave_prepared(config, stage.ledger, account=ACCOUNT, forgotten=True)
    assert main(["recover", "--config", str(config)]) == 4
    capsys.readouterr()
    assert forget(config, xid.transaction) == 4
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert f"syncpoint resolve {xid.transaction} --branch {xid.branch} rollback" in errors
    with stopped(stage.ledger):
        assert forget(config, xid.transaction) == 4
    assert "may still be prepared" in capsys.readouterr().err
    assert run_json(config, capsys, "show", xid.transaction)["words"] == []
    resolve_manually(stage.ledger.url, "ROLLBACK", xid)
    result = run_json(config, capsys, "forget", xid.transaction, *REASON)
    assert result["exit_code"] == 0 and result["left"] == {}
    assert [row["gid"] for row in result["forgotten"]] == [str(xid)]
    assert main(["recover", "--config", str(config)]) == 0


@pytest.mark.usefixtures("made_log")
def test_forget_unknown_transaction_exits_5(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    unknown = "ffffffff-ffff-7fff-bfff-ffffffffffff"
    assert forget(config, unknown) == 5
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1
    assert errors.startswith(f"syncpoint: no transaction {unknown}: ")


@pytest.mark.usefixtures("made_log")
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["order-1", *REASON], "'order-1' is not a transaction id"),
        (["ffffffff-ffff-7fff-bfff-ffffffffffff"], "Missing option '--reason'"),
        (["ffffffff-ffff-7fff-bfff-ffffffffffff", "--reason", " "], "--reason is empty"),
    ],
)
def test_forget_invalid_arguments_exit_2(
    arguments: list[str], said: str, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["forget", *arguments, "--config", str(config)]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.count("\n") == 1 and said in errors
