"""Sanitizing untrusted text for command output, logs and exceptions."""

from __future__ import annotations

import io
import logging
import sys
import unicodedata
from pathlib import Path

import pytest
from rich.console import Group

from syncpoint import TransactionId
from syncpoint._console import print_json, stdout_console
from syncpoint.coordinator.errors import StepFailed, TransactionAborted
from syncpoint.coordinator.runtime import log_setup
from syncpoint.coordinator.runtime.log_setup import log_event, log_transaction
from syncpoint.coordinator.sanitize import escape_text
from tests.support.coordinator.log_records import ID as ID_IN_TEXT

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")

UNSAFE = "a\nb\r\x1b[2J\x9b1A\u2028\u202e\u200b\ud800"
ESCAPED = r"a\nb\r\x1b[2J\u009b1A\u2028\u202e\u200b\ud800"
SAFE_TEXTS = [
    "Zoë, naïve, e\u0301",
    "مرحبا ١٢٣ \u0600",
    "שָׁלוֹם",
    "日本語\u3000テスト 葛\U000e0100",
    "می\u200cخوب",
    "क्\u200dष न्\u200d",
    "👩\u200d❤\ufe0f\u200d👨 1\ufe0f\u20e3",
    "C:\\new\ttab",
]


def test_only_invisible_characters_are_escaped() -> None:
    assert escape_text(UNSAFE) == ESCAPED == escape_text(ESCAPED)
    assert [escape_text(value) for value in SAFE_TEXTS] == SAFE_TEXTS
    left = [
        value
        for value in map(chr, range(sys.maxunicode + 1))
        if unicodedata.category(value) in ("Cc", "Cf", "Cs", "Zl", "Zp")
        and escape_text(value) == value
    ]
    marks = ("ARABIC", "SYRIAC", "KAITHI", "EGYPTIAN")  # these enclose digits and letters
    assert [x for x in left if not unicodedata.name(x, "").startswith(marks)] == ["\t"]
    for hidden in ("ad\u200dmin", "a\ufe0f", "😀\ufe01\ufe02", "\u200dم", "م\u200c"):
        assert escape_text(hidden).count("\\u") == 1


def test_table_cell_is_one_line_without_markup(capsys: pytest.CaptureFixture[str]) -> None:
    stdout_console().print(f"[bold]{UNSAFE} :bug:", soft_wrap=True)
    stdout_console().print(Group("[/]", "two"))
    assert capsys.readouterr().out == f"[bold]{ESCAPED} :bug:\n[/]\ntwo\n"


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
@pytest.mark.parametrize("odd", [UNSAFE, UNSAFE.rstrip("\ud800")])
def test_json_output_keeps_original_text(
    odd: str, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import json

    out = io.TextIOWrapper(io.BytesIO(), encoding)
    monkeypatch.setattr(sys, "stdout", out)
    print_json({"saga": odd + "é🐛"})
    out.seek(0)
    text = out.read()
    assert json.loads(text) == {"saga": odd + "é🐛"}
    assert escape_text(text.rstrip()) == text.rstrip(), "a terminal obeys it"


def test_log_record_is_one_line_with_any_formatter(caplog: pytest.LogCaptureFixture) -> None:
    logger = logging.getLogger("syncpoint.trial")
    log_event(logger, logging.WARNING, "seen", "saga %s, %d times", UNSAFE, 2, saga=UNSAFE)
    log_event(logger, logging.WARNING, "seen", f"saga {UNSAFE}, 100%")
    log_transaction(logger, logging.WARNING, ID, "seen", "{error}", error=ValueError(UNSAFE))
    first, second, third = caplog.records
    assert logging.Formatter("%(message)s").format(first) == f"saga {ESCAPED}, 2 times"
    assert second.getMessage() == f"saga {ESCAPED}, 100%"
    assert third.getMessage() == f"transaction {ID}: {ESCAPED}" and ID_IN_TEXT.search(third.message)
    assert vars(first)["saga"] == UNSAFE and first.msg == "saga %s, %d times"
    as_json = log_setup._create_json_formatter().format(first)
    assert __import__("json").loads(as_json)["message"] == f"saga {UNSAFE}, 2 times"
    assert escape_text(as_json) == as_json, "a terminal obeys it"


def test_third_party_log_records_are_one_line_in_our_programs() -> None:
    try:
        raise ValueError(f"{UNSAFE}\n2026-12-24 ERROR syncpoint.driver: fake")
    except ValueError:
        raised = sys.exc_info()
    record = logging.LogRecord("asyncio", logging.ERROR, __file__, 1, "%s", (UNSAFE,), raised)
    first, *rest = log_setup._TextFormatter("%(levelname)s: %(message)s").format(record).split("\n")
    assert first == f"ERROR: {ESCAPED}" and len(rest) > 3
    assert all(line.startswith("  ") and escape_text(line) == line for line in rest)


def test_exception_message_is_one_line(tmp_path: Path) -> None:
    assert str(TransactionAborted(UNSAFE)) == ESCAPED
    assert TransactionAborted(UNSAFE).args == (UNSAFE,)
    assert str(StepFailed("IntegrityError", "taken\nDETAIL:  it is")) == (
        "IntegrityError: taken DETAIL: it is"
    )
