"""Log output: the documented events, the formats and the command line options."""

from __future__ import annotations

import io
import json
import logging
import re
import sys
from contextlib import redirect_stderr
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
import typer
from typer.core import TyperGroup

from docgen import log_events
from docgen.cli import walk
from syncpoint._operations.cli import app, main
from syncpoint.coordinator.runtime import log_setup
from syncpoint.saga.log_records import log_saga
from tests.repository.sources import PRODUCT, python_files, read_text
from tests.support.coordinator.log_records import recording
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

ROOT = Path(__file__).parents[4]
MONITORING = (ROOT / "docs/operations/monitoring.md").read_text("utf-8")
CODE_BLOCKS = re.findall(r"```python\n(import logging.*?)```", MONITORING, re.DOTALL)


def documented() -> set[tuple[str, str, str]]:
    """Return the logger, level and event of every entry of the catalog."""
    return {
        (logger, level, what)
        for logger, events in log_events.catalog().items()
        for what, event in events.items()
        for level in event["levels"]
    }


def sources() -> str:
    paths = (*python_files(*PRODUCT), ROOT / "syncpoint/_console.py")
    return "\n".join(map(read_text, paths))


def test_docs_list_exactly_the_loggers_in_use() -> None:
    named = set(re.findall(r'getLogger\(\s*"(syncpoint\.\w+)"', sources()))
    assert named == {logger for logger, _, _ in documented()}
    assert "getLogger(__name__)" not in sources()


def test_docs_list_exactly_the_events_in_use() -> None:
    logged = set(
        re.findall(
            r"""(?x)
            \b(?:emit|log(?:_transaction|_event|_branch|_saga)?|_log(?:_decision|_failure)?)\(\s*
            (?:[\w.]+(?:\([\w.+\ ]*\))?,\s*|\*\w+,\s*)*
            "([a-z]+(?:-[a-z]+)*)" \s*,""",
            sources(),
        )
    )
    events = {what for _, _, what in documented()}
    assert events - logged == set(), "documented events that are never logged"
    assert logged - events == set(), "add these to coordinator/runtime/log_events.toml"


def test_emit_fills_in_fields_by_name_and_keeps_the_template() -> None:
    logger = logging.getLogger("syncpoint.recovery")
    with recording() as records:
        message = "{saga} is 100% late by {seconds:.1f} s"
        log_setup.emit(logger, logging.INFO, "late", message, seconds=2, saga="{%s}")
        log_setup.emit(logger, logging.INFO, "late", "100% late")
    filled, plain = records.all
    assert filled.msg == "%s is 100%% late by %.1f s"
    assert filled.getMessage() == "{%s} is 100% late by 2.0 s"
    assert filled.seconds == 2
    assert plain.getMessage() == "100% late"


def test_ids_are_fields_and_stay_out_of_the_template() -> None:
    logger = logging.getLogger("syncpoint.recovery")
    with recording() as records:
        log_setup.log_transaction(logger, logging.INFO, "t%1", "attempt", "has {key!r}", key="k")
        log_saga(logging.INFO, "left", "{order}", "r1", "it is {why}", why="parked")
    transaction, saga = records.all
    assert transaction.msg == "transaction %s: has %r"
    assert transaction.getMessage() == "transaction t%1: has 'k'"
    assert saga.msg == "saga %s (run %s): it is %s"
    assert saga.getMessage() == "saga {order} (run r1): it is parked"
    assert (transaction.transaction, saga.saga, saga.run) == ("t%1", "{order}", "r1")


async def test_documented_levels_match_records() -> None:
    with recording() as records:
        shop = RecordingShop()
        async with shop.coordinator:
            await shop.sell()
    emitted = {(record.name, record.levelname, vars(record)["what"]) for record in records.all}
    assert emitted - documented() == set() and len(emitted) > 8


@pytest.mark.parametrize("form", ["stdlib", "structlog"])
async def test_documented_rendering_example_works(
    form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = CODE_BLOCKS[0 if form == "stdlib" else 1]
    root, ours = logging.getLogger(), logging.getLogger("syncpoint")
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    shop = RecordingShop()
    level = ours.level
    try:
        with redirect_stderr(io.StringIO()) as errors:
            exec(code, {})
            async with shop.coordinator:
                await shop.sell()
    finally:
        ours.setLevel(level)
    lines = [line for line in errors.getvalue().splitlines() if "commit requested" in line]
    if form == "stdlib":
        message = f"transaction {shop.id}: commit requested"
        assert lines == [f"DEBUG {shop.id} {message}"]
        return
    (output,) = [json.loads(line) for line in lines]
    assert (output["transaction"], output["what"]) == (shop.id, "commit-requested")


def test_json_format_has_one_object_per_line_with_all_fields() -> None:
    record = logging.getLogger("syncpoint.trial").makeRecord(
        "syncpoint.trial", logging.WARNING, "file", 1, "é\n%s", ("it",), _raised("boom"),
        extra={"transaction": "t", "what": "seen", "participants": ["a"], "verdict": None},
    )  # fmt: skip
    line = log_setup._create_json_formatter().format(record)
    assert "\n" not in line
    output = json.loads(line)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+Z", output.pop("time"))
    assert "ZeroDivisionError: boom" in output.pop("exception")
    assert output == {
        "level": "warning", "logger": "syncpoint.trial", "message": "é\nit",
        "transaction": "t", "what": "seen", "participants": ["a"], "verdict": None,
    }  # fmt: skip


def test_json_format_keeps_the_message_beside_a_field_named_event(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log_saga(logging.WARNING, "set-aside", "order", "1", "{event} was rejected", event="paid\n")
    output = json.loads(log_setup._create_json_formatter().format(caplog.records[-1]))
    assert output["message"] == "saga order (run 1): paid\n was rejected"
    assert output["event"] == "paid\n"


def _raised(text: str) -> Any:
    try:
        raise ZeroDivisionError(text)
    except ZeroDivisionError:
        return sys.exc_info()


def test_every_command_accepts_log_options() -> None:
    tree = walk(typer.main.get_command(app), "syncpoint")
    commands = [command for _, command in tree if not isinstance(command, TyperGroup)]
    assert len(commands) > 40
    for command in commands:
        assert {"log_level", "log_format"} <= {item.name for item in command.params}, command.name


@pytest.mark.parametrize(("options", "level"), [([], "WARNING"), (["-v"], "DEBUG")])
def test_default_log_level(
    options: list[str], level: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logger = logging.getLogger("syncpoint")
    before = logger.level
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SYNCPOINT_CONFIG", "absent.toml")
    try:
        assert main([*options, "recover"]) == 2
        assert logging.getLevelName(logger.level) == level
    finally:
        logger.setLevel(before)


def test_field_yields_to_an_attribute_of_the_record_factory(caplog):
    original = logging.getLogRecordFactory()

    def create_record(*arguments, **options):
        record = original(*arguments, **options)
        record.version = "shop 7"
        return record

    logging.setLogRecordFactory(create_record)
    try:
        logger = logging.getLogger("syncpoint.test")
        message = "{server} runs {version}"
        log_setup.emit(logger, logging.WARNING, "old", message, server="db", version=12)
    finally:
        logging.setLogRecordFactory(original)
    (record,) = caplog.records
    assert record.getMessage() == "db runs 12"
    assert (record.what, record.server, record.version) == ("old", "db", "shop 7")


def test_locations_keep_user_frames_and_shorten_those_of_an_orm():
    def reserve(depth):
        if depth:
            return reserve(depth - 1)
        with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as conn:
            return conn.execute(sqlalchemy.text("SELECT * FROM missing"))

    with pytest.raises(sqlalchemy.exc.OperationalError) as raised:
        reserve(7)
    places = log_setup.format_traceback_locations(raised.value).split(" > ")
    functions = [place.split()[-1] for place in places[1:]]
    assert functions == ["reserve"] * 8 + ["execute", "...", "do_execute"]


class FailingHandler(logging.Handler):
    """Like a handler that writes through Django's ORM, which raises on an event loop."""

    def emit(self, record: logging.LogRecord) -> None:
        raise KeyError("the handler is broken")


async def test_failing_handler_does_not_interrupt_work(capsys: pytest.CaptureFixture[str]) -> None:
    logger = logging.getLogger("syncpoint")
    handler = FailingHandler()
    shop = Shop()
    level = logger.level
    logger.setLevel(logging.DEBUG)
    logger.addHandler(handler)
    try:
        async with shop.coordinator:
            saga = await shop.place_order.start(Order("ada"))
            await saga.result()
            assert await saga.status() == "COMPLETED"
            log_saga(logging.WARNING, "parked", "order-1", "run-1", "it waits for an operator")
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
    output = capsys.readouterr().err
    assert "it waits for an operator" in output and "a log handler raised KeyError" in output
