"""Startup errors of `syncpoint serve`: one line with the fix, and exit code 2."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from syncpoint import Coordinator
from syncpoint._operations.cli import main
from syncpoint.coordinator.errors import install_command

LOOPBACK = "127.0.0.1"


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change into a directory with a configuration file whose log is never opened."""
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SYNCPOINT_CONFIG", raising=False)
    return tmp_path


def startup_error(directory: Path, capsys: pytest.CaptureFixture[str], *options: str) -> str:
    assert main(["serve", *options]) == 2
    output, errors = capsys.readouterr()
    assert output == "" and errors.startswith("syncpoint: ") and errors.count("\n") == 1
    assert not (directory / "log.db").exists(), "it opened its log before validating the settings"
    return errors


def test_serve_rejects_port_in_use(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server((LOOPBACK, 0)) as other:
        port = str(other.getsockname()[1])
        assert f"port {port} of {LOOPBACK} is taken" in startup_error(
            directory, capsys, "--port", port
        )
        file = directory / "syncpoint.toml"
        file.write_text(f"{file.read_text()}\n[serve]\nport = {port}\n")
        assert "give another with --port" in startup_error(directory, capsys)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "192.0.2.1"])
def test_serve_requires_tls_on_public_address(
    host: str, directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    errors = startup_error(directory, capsys, "--host", host)
    assert "name `certificate` and `key` in the table [serve]" in errors


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (("--host", "no such host"), "host 'no such host' cannot be resolved"),
        (("--port", "70000"), "port 70000 does not exist: give one from 0 to 65535"),
        (("--port", "http"), "see `syncpoint serve --help`"),
        (("--app", "shop"), "write it as shop.db:coordinator"),
        (("--certificate", "a.pem"), "there is a certificate and no key"),
        (("--key", "a.pem"), "there is a key and no certificate"),
        (
            ("--certificate", "no.pem", "--key", "no.pem"),
            "certificate no.pem cannot be read: No such",
        ),
        (
            ("--certificate", "syncpoint.toml", "--key", "syncpoint.toml"),
            "give PEM files that belong",
        ),
    ],
)
def test_serve_rejects_invalid_options(
    options: tuple[str, ...], said: str, directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert said in startup_error(directory, capsys, *options)


def test_check_validates_proxy_settings(
    directory: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    file = directory / "syncpoint.toml"
    text = file.read_text()
    file.write_text(f'{text}[serve]\nhosts = ["*.example"]\nproxies = ["127.0.0.1"]\n')
    assert main(["check"]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "'*.example'" in output and "Fix: write each name in full" in output
    startup_error(directory, capsys, "--port", "70000")
    assert [getattr(record, "what", "") for record in caplog.records] == ["set-up"]
    file.write_text(f'{text}[serve]\nproxies = ["nginx"]\n')
    assert "give the address of the proxy" in startup_error(directory, capsys)


def test_app_coordinator_uses_serve_settings_from_config(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = ModuleType("shop_in_code")
    shop.coordinator = Coordinator("sqlite:///log.db", cluster="shop")  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, shop.__name__, shop)
    options = ("--app", "shop_in_code:coordinator", "--config", "daemon.toml")
    (directory / "daemon.toml").write_text('[serve]\nhosts = ["*.example"]\nfolder = "people"\n')
    assert main(["check", *options]) == 0
    assert "'*.example'" in capsys.readouterr().out
    assert main(["token", "create", "ann", "--role", "reader", *options]) == 0
    assert capsys.readouterr().out and (directory / "people/tokens.json").exists()
    (directory / "daemon.toml").write_text("hosts = []\n")
    assert "it belongs to the table [serve]" in startup_error(directory, capsys, *options)


def test_serve_rejects_unreadable_token_file(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (directory / "log.db.access").mkdir(mode=0o700)
    (directory / "log.db.access/tokens.json").write_text("[")
    assert "every login is refused" in startup_error(directory, capsys, "--port", "0")
    (directory / "log.db.access").chmod(0o777)
    assert "`chmod go-w " in startup_error(directory, capsys, "--port", "0")


def test_serve_reports_missing_package(
    directory: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "syncpoint._operations.server.daemon", raising=False)
    monkeypatch.delattr("syncpoint._operations.server.daemon", raising=False)
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert install_command("serve") in startup_error(directory, capsys)


def test_systemd_unit_has_valid_command(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    unit = (Path(__file__).parents[3] / "docker/systemd/syncpoint.service").read_text("utf-8")
    (line,) = re.findall(r"^ExecStart=(.+)$", unit, re.MULTILINE)
    program, command, *options = line.replace("/etc/syncpoint", "absent").split()
    assert (Path(program).name, command) == ("syncpoint", "serve")
    assert "syncpoint.toml: no such file" in startup_error(directory, capsys, *options)


def test_other_commands_do_not_import_server_packages() -> None:
    code = (
        "import sys, syncpoint._operations.cli, syncpoint._operations.cli.recovery\n"
        "print(*{'uvicorn', 'starlette', 'prometheus_client'} & sys.modules.keys())"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout == "\n"
