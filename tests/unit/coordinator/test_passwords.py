"""No error, repr or command output contains a piece of a password, whatever the input."""

from __future__ import annotations

import json
import logging
import random
import signal

import pytest
from pydantic import PostgresDsn, SecretStr, ValidationError
from sqlalchemy import URL

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.cli import main
from syncpoint.coordinator import config
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.passwords import mask_passwords
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.leaks import (
    describe_error,
    find_leaks,
    generate_address,
    generate_password,
)
from tests.support.marks import long


def show_participant(source):
    participant = PostgreSQL("accounts", source)
    return f"{participant!r} {participant.role_sql()}"


def show_log(source):
    coordinator = Coordinator(source, cluster="shop")
    log, members = open_log(coordinator.log_url)
    location = getattr(log, "location", None)
    kind = coordinator.log_url.partition(":")[0]  # the daemon's API shows this part
    return f"{coordinator!r} {log!r} {members!r} {location} {location!r} {kind}"


def show_file(path):
    loaded = config.load(path)
    return f"{loaded!r} {loaded.participants!r} {Coordinator.from_config(loaded)!r}"


def capture(show, source):
    """Return whether the source was accepted, and the text that it produced."""
    try:
        return True, show(source)
    except ConfigurationError as error:
        return False, describe_error(error)


def wrap(rng, address, password):
    """Return the address as a string or inside an object, which may be of the wrong type."""
    match rng.randrange(12):
        case 0:
            return SecretStr(address)
        case 1:
            try:
                return PostgresDsn(address.replace(password, password.encode().hex()))
            except ValidationError:
                return address
        case 2:
            driver = rng.choice(["postgresql+asyncpg", "mysql"])
            query = rng.choice([{}, {"nope": "1"}])
            return URL.create(driver, "app", password, "127.0.0.1", query=query)
        case 3:
            return rng.choice([address.encode(), [address], {"password": password}])
        case _:
            return address


@pytest.mark.parametrize("show", [show_participant, show_log])
@pytest.mark.parametrize("count", [300, long(1500)])
def test_password_is_hidden_in_arguments(show, count, monkeypatch):
    accepted = 0
    for seed in range(count):
        rng = random.Random(seed)
        password, pieces = generate_password(rng)
        address = generate_address(rng, password)
        monkeypatch.setenv("ADDRESS", address)
        monkeypatch.setenv("PW", password)
        indirect = ["${ADDRESS}", address.replace(password, "${PW}")]
        if not set("{}") & set(address):
            indirect.append(f"${{UNSET:-{address}}}")
        source = rng.choice(indirect) if rng.random() < 0.2 else wrap(rng, address, password)
        is_accepted, text = capture(show, source)
        accepted += is_accepted
        assert not find_leaks(text, pieces), (seed, source, text)
    assert 0.1 * count < accepted < 0.9 * count


def test_password_is_hidden_in_configuration_files(tmp_path):
    path, accepted = tmp_path / "syncpoint.toml", 0
    for seed in range(300):
        rng = random.Random(seed)
        password, pieces = generate_password(rng)
        address = generate_address(rng, password)
        quoted = json.dumps(address)
        value = rng.choice([*[quoted] * 5, f'"{address}"', f'"{address}', address, f"[{quoted}]"])
        lines = rng.choice([
            f"log = {value}",
            f'log = "memory:"\n[participants.a]\nkind = "postgresql"\nurl = {value}',
            f'log = "memory:"\n[participants.a]\nkind = {value}',
            f'log = "memory:"\nsettings = {value}',
            f'log = "memory:"\n[settings]\nunenlisted_work = {value}',
        ])  # fmt: skip
        path.write_text(f'cluster = "shop"\n{lines}\n', rng.choice(["utf-8"] * 9 + ["utf-16"]))
        is_accepted, text = capture(show_file, path)
        accepted += is_accepted
        assert not find_leaks(text, pieces), (seed, lines, text)
    assert accepted > 5


def test_password_is_hidden_in_command_output(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    for name in ("handlers", "level", "propagate"):  # the command configures logging
        logger = logging.getLogger("syncpoint")
        monkeypatch.setattr(logger, name, [] if name == "handlers" else getattr(logger, name))
    for seed in range(40):
        rng = random.Random(seed)
        password, pieces = generate_password(rng)
        address = generate_address(rng, password)
        arguments = rng.choice([
            ["log", "copy", address, "memory:"],
            ["list", "--config", address],
            ["list", "--app", address],
            ["list", address],
            ["list", f"--log={address}"],
            [address],
        ])  # fmt: skip
        assert main(arguments) == 2
        text = "".join(capsys.readouterr())
        assert text and not find_leaks(text, pieces), (seed, arguments, text)


def test_leak_search_finds_password_in_suppressed_context():
    password, pieces = generate_password(random.Random(1))
    error = ConfigurationError("invalid")
    error.__context__, error.__suppress_context__ = ValueError(password), True
    assert find_leaks(describe_error(error), pieces) == pieces


@pytest.mark.parametrize(
    "message",
    [
        "postgresql://db:5432/shop cannot be reached: write postgresql://log@db/shop",
        "etcd://a:2379,b:2379/shop refused the login: write etcd://user:password@a/shop",
        "give sasl_plain_password=... too",
    ],
)
def test_masking_keeps_addresses_and_hints(message):
    assert mask_passwords(message) == message


def test_configuration_error_masks_a_password_in_its_message():
    error = ConfigurationError("invalid value postgresql://app:made-up-secret@db/shop")
    assert "made-up-secret" not in str(error)
    assert "db/shop" in str(error)
