"""A worker logs although the application's logging configuration disables existing loggers."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Sagas
from tests.integration.commands.running import run_python
from tests.support.marks import long

CONFIGURE = """
import logging.config


def configure(**loggers):
    handlers = {"console": {"class": "logging.StreamHandler"}}
    root = {"level": "INFO", "handlers": ["console"]}
    config = {"version": 1, "handlers": handlers, "root": root, "loggers": loggers}
    logging.config.dictConfig(config)
"""
APPLICATION = """
import logging.config, os, signal

from configure import configure
from syncpoint import Coordinator, Sagas

other = logging.getLogger("other")
{at_import}
coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator, service="shop", attempts=2, exhausted="park")
calls = []


@sagas.step(harmless=True)
def look_up() -> None:
    if calls:  # the failure of the first call has been logged
        other.error("from another library")
        os.kill(os.getpid(), signal.SIGTERM)
        return
    calls.append(1)
    {in_step}
    raise KeyError("price")


@sagas.saga
def pay() -> None:
    look_up()
"""
MAIN = """
import sys

from configure import configure
from syncpoint._operations.cli import main

{before_command}
sys.exit(main(["worker", "--app", "shop:coordinator", *sys.argv[1:]]))
"""
ALEMBIC_INI = """
[loggers]
keys = root
[handlers]
keys = console
[formatters]
keys =
[logger_root]
level = WARNING
handlers = console
[handler_console]
class = StreamHandler
"""
SILENCE = "configure(syncpoint={'level': 'CRITICAL'})"


@pytest.fixture
def run_worker(tmp_path):
    """A function that returns the output of a worker in which a step of `order-1` fails once."""

    def run(*arguments: str, at_import="", in_step="", before_command="") -> str:
        client = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop")
        with client.blocking:
            Sagas(client, service="shop", run=False).blocking.enqueue("pay", id="order-1")
        (tmp_path / "configure.py").write_text(CONFIGURE)
        (tmp_path / "alembic.ini").write_text(ALEMBIC_INI)
        (tmp_path / "shop.py").write_text(APPLICATION.format(at_import=at_import, in_step=in_step))
        (tmp_path / "manage.py").write_text(MAIN.format(before_command=before_command))
        done = run_python("manage.py", *arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stderr

    return run


def test_worker_logs_after_dict_config_and_other_loggers_stay_disabled(run_worker):
    output = run_worker(at_import="configure()")
    assert "order-1" in output
    assert "from another library" not in output


def test_worker_logs_after_file_config_in_a_step(run_worker):
    assert "order-1" in run_worker(in_step="logging.config.fileConfig('alembic.ini')")


def test_worker_logs_if_logging_was_configured_before_the_command(run_worker):
    assert "order-1" in run_worker(before_command="configure()")


@pytest.mark.parametrize(
    "code",
    [
        {"before_command": SILENCE},
        long({"at_import": SILENCE}),
        long({"at_import": "configure(); logging.getLogger('syncpoint.sagas').disabled = True"}),
    ],
)
def test_worker_respects_a_logger_that_is_silenced_by_name(run_worker, code):
    assert "order-1" not in run_worker(**code)


@pytest.mark.long
def test_log_level_option_replaces_the_level_of_the_application(run_worker):
    assert "order-1" in run_worker("--log-level", "info", before_command=SILENCE)
