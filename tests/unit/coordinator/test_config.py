"""Validation of `syncpoint.toml`, including suggestions for mistyped keys."""

from __future__ import annotations

import inspect
import json
from pathlib import Path

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint.coordinator import config
from syncpoint.coordinator.config import KEYS, ServerConfig, Settings
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

KINDS = {
    "postgresql": (PostgreSQL, {"url": "postgresql://db/shop"}),
    "kafka": (Kafka, {"bootstrap_servers": "broker:9092", "mode": "prepared"}),
}


def mistyped(word: str) -> str:
    """Drop a letter from the middle of the word."""
    middle = len(word) // 2
    return word[:middle] + word[middle + 1 :]


def write(directory: Path, *lines: str) -> Path:
    file = directory / "syncpoint.toml"
    file.write_text("\n".join(("cluster = 'shop'", "log = 'memory:'", *lines)))
    return file


def load_error(file: Path) -> str:
    with pytest.raises(ConfigurationError) as raised:
        Coordinator.from_config(file)
    message = str(raised.value)
    assert message.startswith(str(file))
    return message


@pytest.mark.parametrize("key", KEYS)
def test_mistyped_top_level_key_gets_suggestion(tmp_path: Path, key: str) -> None:
    wrong = mistyped(key)
    message = load_error(write(tmp_path, f"{wrong} = 1"))
    assert message.endswith(f"unknown key {wrong!r}: did you mean {key!r}?")


@pytest.mark.parametrize(
    ("table", "field"),
    [
        (table, field)
        for table, kind in (("settings", Settings), ("serve", ServerConfig))
        for field in kind.__struct_fields__
    ],
)
def test_mistyped_table_key_gets_suggestion(tmp_path: Path, table: str, field: str) -> None:
    wrong = mistyped(field)
    message = load_error(write(tmp_path, f"[{table}]", f"{wrong} = 1"))
    assert message.endswith(f"unknown key '{table}.{wrong}': did you mean {field!r}?")


@pytest.mark.parametrize(
    ("kind", "option"),
    [
        (kind, parameter.name)
        for kind, (factory, _) in KINDS.items()
        for parameter in inspect.signature(factory).parameters.values()
        if parameter.name != "name" and parameter.kind is not inspect.Parameter.VAR_KEYWORD
    ],
)
def test_mistyped_participant_option_gets_suggestion(
    tmp_path: Path, kind: str, option: str
) -> None:
    lines = [f"{key} = {value!r}" for key, value in KINDS[kind][1].items()]
    wrong = mistyped(option)
    file = write(tmp_path, "[participants.trial]", f"kind = {kind!r}", *lines, f"{wrong} = 'x'")
    message = load_error(file)
    assert "trial" in message
    assert wrong in message and message.endswith(f"did you mean {option!r}?")


@pytest.mark.parametrize("kind", KINDS)
def test_participant_without_address_is_rejected(tmp_path: Path, kind: str) -> None:
    needed = next(iter(KINDS[kind][1]))
    message = load_error(write(tmp_path, "[participants.trial]", f"kind = {kind!r}"))
    assert f": participants.trial.{needed} is missing: write {needed} = " in message


def test_unknown_value_without_close_match_lists_all_choices(tmp_path: Path) -> None:
    message = load_error(write(tmp_path, "[serve]", "tls = true"))
    known = ", ".join(ServerConfig.__struct_fields__)
    assert message.endswith(f"unknown key 'serve.tls': there are {known}")


@pytest.mark.parametrize(
    ("key", "hint"),
    [
        ("timeout_max", "did you mean 'max_timeout'?"),  # although `timeout` is more similar
        ("beat_interval", "did you mean 'heartbeat_interval'?"),
        ("active_most", "max_concurrency"),
        ("retry_first", "initial_backoff"),
        ("retry_most", "max_backoff"),
    ],
)
def test_unknown_setting_is_rejected_in_file_and_code(tmp_path: Path, key: str, hint: str) -> None:
    message = load_error(write(tmp_path, "[settings]", f"{key} = 1"))
    assert f"unknown key 'settings.{key}'" in message and hint in message
    with pytest.raises(TypeError, match=key):
        Settings(**{key: 1})


def test_numbers_may_come_from_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write(
        tmp_path,
        *("[serve]", 'port = "${PORT}"'),
        *("[settings]", 'drain_timeout = "file:${CREDENTIALS}/seconds"'),
        *(
            "[participants.ledger]",
            'kind = "postgresql"',
            'url = "postgresql://app@db1/x"',
            'pool_size = "${PORT}"',
        ),
    )
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets/seconds").write_text("2.5\n")
    monkeypatch.setenv("PORT", "808")
    monkeypatch.setenv("CREDENTIALS", "secrets")
    read = config.load(file)
    assert read.serve == ServerConfig(port=808)
    assert read.settings.drain_timeout == 2.5
    Coordinator.from_config(file)
    monkeypatch.setenv("PORT", "http")
    assert load_error(file).endswith("serve.port is 'http': give a whole number")


@pytest.mark.parametrize(("text", "expected"), [("false", False), ("True", True)])
def test_booleans_may_come_from_the_environment(tmp_path, monkeypatch, text, expected) -> None:
    file = write(tmp_path, ACCOUNTS, 'prepare_slow_transactions = "${PREPARES}"')
    monkeypatch.setenv("PREPARES", text)
    accounts = Coordinator.from_config(file).participant("accounts")
    assert accounts._prepares_slow_transactions is expected
    monkeypatch.setenv("PREPARES", "off")
    assert load_error(file).endswith("must be True or False, not 'off'")


TOP = 'cluster = "shop"\nlog = "memory:"\n'
ACCOUNTS = '[participants.accounts]\nkind = "postgresql"\nurl = "postgresql://app@db1/accounts"\n'


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", 'cluster is missing: write the name of your group of services, such as cluster = "sh'),
        ('cluster = "shop"', 'log is missing: write where the decision log is, such as log = "sql'),
        ('cluster = " "\nlog = "memory:"', "cluster is ' ': write the name of your group"),
        (
            ACCOUNTS + TOP,
            "cluster appears below [participants.accounts] and so belongs to that table",
        ),
        (TOP + '[settings]\ncluster = "x"', "'settings.cluster': write it above the first [table]"),
        ("cluster = shop", 'A line is written like cluster = "shop", with text in straight quotes'),
        ("CLUSTER = 'shop'", "unknown key 'CLUSTER': did you mean 'cluster'?"),
        ("timeout = 3", "unknown key 'timeout': it belongs to the table [settings]"),
        (
            TOP + '[accounts]\nkind = "postgresql"',
            "is called [participants.accounts]",
        ),
        (TOP + '[participants]\nkind = "kafka"', "a table with its name, such as [participants.a"),
        (
            TOP + '[participants.accounts]\nurl = "x"',
            "participants.accounts.kind is missing",
        ),
        (TOP + ACCOUNTS + "pool_size = true", "accounts.pool_size is True: give a number"),
        (TOP + "[settings]\ntimeout = '30 s'", "settings.timeout is '30 s': give a number"),
        (TOP + "[serve]\nhosts = 'a.example'", "serve.hosts is 'a.example': give a list such as"),
        (TOP + "[serve]\nhosts = [1]", "serve.hosts is [1]: give text in quotes"),
        (TOP + "[serve]\nport = 80800", "serve.port is 80800: give 1 to 65535"),
        (TOP + "[serve]\nopen_metrics = 'yes'", "serve.open_metrics is 'yes': give true or false"),
        (TOP + "[serve]\npath = '/a b'", "serve.path is '/a b': give the path alone, such as"),
    ],
)
def test_missing_misplaced_or_wrongly_typed_key_is_reported(
    tmp_path: Path, text: str, said: str
) -> None:
    file = tmp_path / "syncpoint.toml"
    file.write_text(text, "utf-8")
    message = load_error(file)
    assert said in message and "None" not in message


def load_setting(directory: Path, name: str, value: object, source: str) -> Settings:
    if source == "code":
        return Settings(**{name: value}).validate()
    written = json.dumps(value)
    if source == "environment":
        written = '"${SYNCPOINT_TEST_UNSET:-' + written.strip('"') + '}"'
    file = directory / "syncpoint.toml"
    file.write_text(f"{TOP}[settings]\n{name} = {written}\n", "utf-8")
    return config.load(file).settings


@pytest.mark.parametrize("source", ["code", "file", "environment"])
@pytest.mark.parametrize(
    ("name", "value", "fix"),
    [
        ("unenlisted_work", "warn", "not_supported"),
        ("unenlisted_work", "allow", "not_supported"),
        ("own_tasks", False, "contextvars.Context"),
    ],
)
def test_unsafe_setting_is_rejected(
    tmp_path: Path, name: str, value: object, fix: str, source: str
) -> None:
    with pytest.raises(ConfigurationError, match=f"{name} is {value!r}.*delete the setting.*{fix}"):
        load_setting(tmp_path, name, value, source)


@pytest.mark.parametrize("source", ["code", "file", "environment"])
@pytest.mark.parametrize(("name", "value"), [("unenlisted_work", "refuse"), ("own_tasks", True)])
def test_safe_setting_equals_the_default(
    tmp_path: Path, name: str, value: object, source: str
) -> None:
    assert load_setting(tmp_path, name, value, source) == Settings()


def test_byte_order_mark_and_line_endings_are_accepted(tmp_path: Path) -> None:
    """Accept a byte order mark and the line endings of other platforms."""
    secret = tmp_path / "url"
    secret.write_bytes(b"\xef\xbb\xbfpostgresql://app@db1/accounts\r\n")
    file = tmp_path / "syncpoint.toml"
    text = TOP + '[participants.accounts]\nkind = "postgresql"\nurl = "file:url"\n'
    file.write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
    (accounts,) = config.load(file).participants
    assert accounts.options["url"] == "postgresql://app@db1/accounts"
    file.write_bytes(text.encode("utf-16"))
    assert load_error(file).endswith("is not in UTF-8: save it with that encoding")


@pytest.mark.parametrize("value", [float("inf"), 1e12, float("nan"), 0])
def test_out_of_range_duration_is_rejected(value: float) -> None:
    fix = "give at most 946080000 seconds" if value > 1 else "give seconds above 0"
    for field in Settings.__struct_fields__:
        if field in ("unenlisted_work", "own_tasks", "detect_missing_await", "detect_saga_io"):
            continue
        if (field, value) == ("deadlock_timeout", 0):
            continue
        expected = (
            "whole number"
            if field in ("max_concurrency", "saga_threads", "saga_concurrency", "failing_attempts")
            else fix
        )
        with pytest.raises(ConfigurationError) as raised:
            Settings(**{field: value}).validate()
        assert f"setting {field} is {value}: give" in str(raised.value)
        assert expected in str(raised.value)


def test_log_file_path_is_relative_to_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A command run from another directory must not find an empty log with nothing in doubt."""
    file = tmp_path / "syncpoint.toml"
    for log, located in (
        ("sqlite:///log.db", f"sqlite:///{tmp_path}/log.db"),
        ("sqlite:////var/log.db", "sqlite:////var/log.db"),
        ("memory:", "memory:"),
    ):
        file.write_text(f"cluster = 'shop'\nlog = '{log}'\n")
        assert config.load(file).log == located
        assert Coordinator.from_config(file).log_url == located
    file.write_text("cluster = 'shop'\nlog = 'sqlite:///log.db'\n")
    monkeypatch.chdir(tmp_path)
    assert config.load(Path("syncpoint.toml")).log == "sqlite:///log.db"


def test_lra_coordinator_url_is_usable_by_clients() -> None:
    def url(written: str) -> str:
        return ServerConfig(lra_url=written).validate().lra_url

    for written in ("http://lra.example", "http://lra.example/lra-coordinator/ "):
        assert url(written) == "http://lra.example/lra-coordinator"
    assert url("https://a:1/b") == "https://a:1/b/lra-coordinator" and url("") == ""
    for written in ("lra.example", "ftp://a", "http://", "http://a/?b", "http://u@a"):
        with pytest.raises(ConfigurationError, match=r"serve\.lra_url is"):
            url(written)
