"""The plain script of the manual, as a process."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.integration.howto.serving import (
    BALANCE,
    EXAMPLES,
    ExampleDatabases,
    command,
    example_environment,
)
from tests.support.closed_port import CLOSED_ADDRESS


def run(shop: ExampleDatabases, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "script.py", *arguments],
        cwd=EXAMPLES,
        env=example_environment(shop),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_script_commits_once(shop: ExampleDatabases) -> None:
    arguments = command("script")[2:]
    first = run(shop, *arguments)
    assert (first.returncode, first.stdout, first.stderr) == (0, "done\n", "")
    second = run(shop, *arguments)
    assert second.returncode == 0, second.stderr
    assert second.stdout.startswith("done before, by transaction "), second.stdout
    assert shop.balance("a1") == BALANCE - 30
    assert shop.entries() == {"invoice 7": 1}


def test_script_exception_rolls_back(shop: ExampleDatabases) -> None:
    failed = run(shop, "a1", "bob", str(BALANCE + 1), "too much")
    assert failed.returncode == 1
    assert "account_balance_check" in failed.stderr
    assert shop.balance("a1") == BALANCE
    assert shop.entries() == {}


@pytest.mark.long
def test_script_reports_unreachable_ledger_as_failure(shop: ExampleDatabases) -> None:
    shop.environment["LEDGER_URL"] = f"postgresql://app@{CLOSED_ADDRESS}/ledger"
    failed = run(shop, "a1", "bob", "30", "invoice 8")
    assert failed.returncode == 1
    assert "ledger" in failed.stderr.splitlines()[-1], failed.stderr
    assert shop.balance("a1") == BALANCE
