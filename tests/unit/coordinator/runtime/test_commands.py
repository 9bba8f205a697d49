"""Suggested commands get the invocation's options, and users' texts and stored texts do not."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from syncpoint import ConfigurationError
from syncpoint._operations.cli import app
from syncpoint.coordinator.runtime.commands import (
    DJANGO_APPLICATION,
    complete_commands,
    format_command,
    remove_options,
    set_invocation,
    suggest_worker,
)
from syncpoint.coordinator.runtime.log_setup import emit

OPTION = "--config '/etc/{my} 5% shop.toml'"


@pytest.fixture(autouse=True)
def invocation() -> Iterator[None]:
    set_invocation(config="/etc/{my} 5% shop.toml")
    yield
    set_invocation()


@pytest.mark.parametrize(
    "expected",
    [
        "run `syncpoint recover @`, then `syncpoint log restored --seal ID @`",
        "`syncpoint consumers show @ -- -billing`",
        "`syncpoint schema --role app @ | psql shop`",
        """`syncpoint sagas show 'a` -- '"'"'b' @`""",
        r"`syncpoint sagas show $'a\'`\n' @`",
        "`syncpoint log copy FROM TO`, `syncpoint backup`, `syncpoint dev`, syncpoint recover",
    ],
)
def test_options_are_added_where_the_parser_accepts_them_and_removed_again(expected: str) -> None:
    plain = expected.replace(" @", "")
    completed = complete_commands(plain)
    assert completed == expected.replace("@", OPTION)
    assert complete_commands(completed) == completed
    assert remove_options(completed) == plain


def test_format_command_quotes_words_and_puts_options_before_the_separator() -> None:
    assert format_command("find", "--", "-a b") == f"syncpoint find {OPTION} -- '-a b'"
    assert format_command("find", "--", "--app") == f"syncpoint find {OPTION} -- --app"
    set_invocation()
    assert format_command("find", "a b") == "syncpoint find 'a b'"


def test_config_accompanies_app_only_for_commands_that_accept_both() -> None:
    set_invocation("shop:coordinator", "a.toml")
    assert format_command("check") == "syncpoint check --app shop:coordinator --config a.toml"
    assert format_command("list") == "syncpoint list --app shop:coordinator"


def test_worker_command_names_an_application_and_never_a_configuration_file() -> None:
    assert complete_commands("`syncpoint worker`") == "`syncpoint worker --app MODULE:COORDINATOR`"
    set_invocation("shop:coordinator", "a.toml")
    assert suggest_worker() == "`syncpoint worker --app shop:coordinator`"
    set_invocation(DJANGO_APPLICATION)
    assert suggest_worker() == "`python manage.py syncpoint worker`"


@pytest.mark.parametrize("text", ['log = "memory:"', "not TOML"])
def test_options_end_with_a_command_that_a_program_runs_in_its_own_process(
    tmp_path: Path, text: str
) -> None:
    config = tmp_path / "syncpoint.toml"
    config.write_text(text)
    with suppress(ConfigurationError):
        app(["list", "--config", str(config)], standalone_mode=False)
    assert format_command("recover") == "syncpoint recover"


def test_log_completes_its_own_commands_but_not_those_of_users(
    caplog: pytest.LogCaptureFixture,
) -> None:
    logger = logging.getLogger("syncpoint.test")
    own, users = "`syncpoint check`", "`syncpoint list`"
    message = "{key}: {reason}; run `syncpoint recover`"
    emit(logger, logging.ERROR, "test", message, key=users, reason=f"{own} for {users}")
    emit(logger, logging.ERROR, "test", "{reason}", by="ada", reason=users)
    assert caplog.messages == [
        f"{users}: `syncpoint check {OPTION}` for {users}; run `syncpoint recover {OPTION}`",
        users,
    ]
