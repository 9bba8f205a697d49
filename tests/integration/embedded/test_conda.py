"""Installing programs from a conda channel, and the errors when that fails."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
import threading
from pathlib import Path

import pytest

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.errors import ConfigurationError, install_command
from tests.support.coordinator.conda_channel import PREFIX_PLACEHOLDER, add_package


@pytest.fixture
def cache(tmp_path: Path) -> Path:
    directory = tmp_path / "cache"
    directory.mkdir()
    return directory


@pytest.fixture(autouse=True)
def channel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only configured channel, with two versions of a database package."""
    directory = tmp_path / "channel"
    for version in ("18.1", "18.2", "19.0"):
        add_package(
            directory,
            "db",
            version,
            "serve",
            f"#!/bin/sh\necho {version} in {PREFIX_PLACEHOLDER}\n",
        )
    monkeypatch.setattr(downloads, "CHANNEL", directory.as_uri())
    monkeypatch.setattr(downloads, "RETRY_DELAYS", (0.0, 0.0, 0.0))
    monkeypatch.setenv("RATTLER_CACHE_DIR", str(tmp_path / "rattler"))
    return directory


def remaining_files(cache: Path) -> list[str]:
    return sorted(path.name for path in cache.iterdir() if path.suffix != ".lock")


def test_newest_version_of_release_is_installed_once(
    cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = downloads.install_conda_package("db", "18", cache)
    # The program refers to its final directory, not the one where it was unpacked.
    assert (directory / "bin" / "serve").read_text() == f"#!/bin/sh\necho 18.2 in {directory}\n"
    assert "downloading db 18 from " in capsys.readouterr().err
    assert downloads.install_conda_package("db", "18", cache) == directory
    assert capsys.readouterr().err == ""
    assert remaining_files(cache) == ["db-18"]


async def test_install_works_inside_running_event_loop(cache: Path) -> None:
    assert (downloads.install_conda_package("db", "19", cache) / "bin" / "serve").exists()


def test_interrupt_cancels_download(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stall(*_: object) -> None:
        while True:  # a signal that arrives just before a lock's wait does not interrupt it
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            await asyncio.sleep(0.05)  # timing: only paces the repeats

    def interrupt_the_wait(_number, frame) -> None:
        if (frame.f_back.f_code.co_name, frame.f_code.co_name) == ("result", "wait"):
            signal.signal(signal.SIGUSR1, lambda *_: None)
            raise KeyboardInterrupt

    monkeypatch.setattr(downloads, "_download_conda_package", stall)
    previous = signal.signal(signal.SIGUSR1, interrupt_the_wait)
    try:
        with pytest.raises(KeyboardInterrupt):
            downloads.install_conda_package("db", "18", cache)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert remaining_files(cache) == []


def test_missing_package_is_reported(cache: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"could not install db 20 from .*: ") as raised:
        downloads.install_conda_package("db", "20", cache)
    assert "\n" not in str(raised.value)
    assert remaining_files(cache) == []


def test_corrupt_package_leaves_no_files(channel: Path, cache: Path) -> None:
    (channel / "noarch" / "db-19.0-0.tar.bz2").write_bytes(b"half of it")
    with pytest.raises(ConfigurationError, match=r"could not install db 19 from .*: "):
        downloads.install_conda_package("db", "19", cache)
    assert remaining_files(cache) == []


def test_corrupt_download_is_retried(
    channel: Path, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = channel / "noarch" / "db-19.0-0.tar.bz2"
    whole = archive.read_bytes()
    archive.write_bytes(b"half of it")
    monkeypatch.setattr(downloads, "sleep", lambda _: archive.write_bytes(whole))
    assert (downloads.install_conda_package("db", "19", cache) / "bin" / "serve").exists()


def test_missing_installer_package_is_reported(
    cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "rattler", None)
    with pytest.raises(ConfigurationError, match=re.escape(install_command("demo"))):
        downloads.install_conda_package("db", "18", cache)
