"""The page on Syncpoint's effects on a process agrees with the source and with a server's log."""

from __future__ import annotations

import re
from collections import defaultdict
from contextlib import closing
from typing import Any

import pytest

from syncpoint.participants.postgres.sql.time_limits import IS_LIMIT_LOCK
from syncpoint.saga.replay.io_detection import _PATCHES
from tests.integration.howto import page
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_database, new_log, query

TEXT = (page.DOCS / "reference/process.md").read_text("utf-8")
LOGGED = re.compile(r"^(\d+) LOG:  (?:statement|execute \S+): (.*)", re.MULTILINE)
VARIABLE_PART = re.compile(r"(?<='sp:)[^']+|(?<=lock_shared\()[\d, ]+|(?<=timeout = )\d+")
INSERT = "INSERT INTO entry (account, amount) VALUES ($1, $2)"
MAX_TRANSFERS = 20


def parse_branches(server_log: str) -> list[list[str]]:
    """Return the statements of each session that prepared a branch, as the page writes them."""
    sessions = defaultdict(list)
    for pid, message in LOGGED.findall(server_log):
        sessions[pid] += VARIABLE_PART.sub("…", message).split("; ")
    return [each for each in sessions.values() if "PREPARE TRANSACTION 'sp:…'" in each]


@pytest.mark.usefixtures("no_periodic_sweeps", "no_slow_transactions")
async def test_transfer_sends_documented_sql(monkeypatch: pytest.MonkeyPatch) -> None:
    [script] = page.blocks(TEXT, "sql")
    accounts = re.findall(r"^(\w.*);$", script, re.MULTILINE)
    ledger = [INSERT if each.startswith("UPDATE") else each for each in accounts]
    with closing(PrivateServer({"log_statement": "all", "log_line_prefix": "%p "})) as server:
        ledger_url = new_database(server.start())
        query(ledger_url, "ALTER TABLE entry ADD account text, ADD amount int")
        monkeypatch.setenv("LEDGER_URL", ledger_url)
        monkeypatch.setenv("ACCOUNTS_URL", new_database(server))
        monkeypatch.setenv("SYNCPOINT_LOG", new_log(server))
        names: dict[str, Any] = {}
        exec(page.blocks(page.guide("transactions"), "python")[0], names)
        async with names["coordinator"]:
            with (server._directory / "log").open(encoding="utf-8") as server_log:
                # A new connection, and now and then a used one, sends further checks.
                for _ in range(MAX_TRANSFERS):
                    await names["withdraw"]("alice", 1)
                    sent = parse_branches(server_log.read())
                    if sent == [accounts, ledger]:
                        break
    assert sent == [accounts, ledger]


def test_linked_table_lists_exactly_the_wrapped_libraries() -> None:
    assert "(settings.md#process-wide-hooks)" in TEXT
    settings = (page.DOCS / "reference/settings.md").read_text("utf-8")
    table = settings.partition("| Library | Functions |")[2].lower()
    listed = " ".join(re.findall(r"^\| ([\w, ]+)", table, re.MULTILINE))
    wrapped = {patch._module.partition(".")[0] for patch in _PATCHES} - {"concurrent"}  # no library
    assert set(re.findall(r"\w+", listed)) == wrapped


def test_page_gives_the_reserved_lock_keys() -> None:
    [(first, last)] = re.findall(r"first key from (\d+) to (\d+)", TEXT)
    assert f"BETWEEN {first} AND {last})" in IS_LIMIT_LOCK
