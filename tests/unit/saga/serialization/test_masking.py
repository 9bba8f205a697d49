"""Secret values reach steps, and no display, error message or log record."""

from __future__ import annotations

import asyncio
import json
import logging

import pytest

from syncpoint import TransactionError
from syncpoint._operations.cli import main
from syncpoint.saga.core.model import EventAwaited, EventSent
from syncpoint.saga.journal.store import parse_event_value
from syncpoint.saga.serialization.values import encode_schema
from tests.support.saga.journals import JournalFile
from tests.support.saga.secret_payloads import CLEAR, Account, run_service


def test_secrets_are_masked_in_commands_errors_and_logs(tmp_path, capsys, caplog):
    caplog.set_level(logging.DEBUG, "syncpoint")
    tracebacks = asyncio.run(run_service(tmp_path))
    assert CLEAR not in "".join(tracebacks)
    assert CLEAR not in repr([vars(record) for record in caplog.records])
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "bank"\nlog = "sqlite:///log.db"\n')
    for command in (["show", "done"], ["show", "failed"], ["list", "--all"]):
        for options in ([], ["--json"]):
            assert main(["sagas", *command, *options, "--config", str(config)]) == 0
            output = "".join(capsys.readouterr())
            assert CLEAR not in output
            assert "*****" in output


def test_event_that_was_not_received_is_masked_by_the_awaited_type(tmp_path, capsys):
    journals = JournalFile(tmp_path)
    value = {"logins": {"a": [{"user": "ann", "phrase": CLEAR}]}, "parts": [CLEAR], "blob": CLEAR}
    sent = EventSent("account", "k", json.dumps(value).encode())
    journals.write("s", sent, EventAwaited("account#0", "account", encode_schema(Account)))
    assert main(["sagas", "show", "s", "--json", "--config", str(journals.config)]) == 0
    output = capsys.readouterr().out
    assert CLEAR not in output and '"ann"' in output


def test_malformed_event_text_is_not_quoted():
    # The daemon writes this message to the audit log.
    with pytest.raises(TransactionError) as raised:
        parse_event_value(f'{{"phrase": "{CLEAR}"')
    assert CLEAR not in str(raised.value)
