"""Obtaining the binaries for embedded PostgreSQL servers, and the errors when that fails."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.postgres import embedded
from syncpoint.participants.postgres.embedded import find_binaries, read_major_version
from tests.support.coordinator.conda_channel import add_package


@pytest.fixture(autouse=True)
def nothing_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No installation, an empty cache, and a channel that has only PostgreSQL 17."""
    add_package(tmp_path / "channel", "postgresql", "17.2", "postgres", version_script(17))
    monkeypatch.setattr(downloads, "CHANNEL", (tmp_path / "channel").as_uri())
    monkeypatch.setattr(downloads, "RETRY_DELAYS", (0.0, 0.0, 0.0))
    monkeypatch.setattr(embedded, "_SYSTEM_INSTALL_DIR", tmp_path / "packaged")
    monkeypatch.setattr(embedded, "_ROOT_CACHE_DIR", tmp_path / "cache of root")
    monkeypatch.setattr(embedded, "server_user", lambda: None)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("RATTLER_CACHE_DIR", str(tmp_path / "rattler"))
    for major in range(embedded.OLDEST_MAJOR, embedded.NEWEST_MAJOR + 1):
        monkeypatch.delenv(f"SYNCPOINT_POSTGRESQL_{major}", raising=False)


def version_script(major: int) -> str:
    return f"#!/bin/sh\necho 'postgres (PostgreSQL) {major}.2 (Debian)'\n"


def package(directory: Path, major: int) -> Path:
    """Create an installation in Debian's layout."""
    bin_directory = directory / "packaged" / str(major) / "bin"
    bin_directory.mkdir(parents=True)
    (bin_directory / "postgres").write_text(version_script(major))
    (bin_directory / "postgres").chmod(0o755)
    return bin_directory


def test_binaries_are_installed_into_cache(tmp_path: Path) -> None:
    bin_directory = find_binaries(17)
    assert bin_directory == tmp_path / "cache" / "syncpoint" / "postgresql-17" / "bin"
    assert read_major_version(bin_directory) == 17


def test_binaries_directory_can_be_configured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SYNCPOINT_POSTGRESQL_17", str(tmp_path))
    with pytest.raises(
        ConfigurationError, match=r"SYNCPOINT_POSTGRESQL_17 is .* no `postgres` program"
    ):
        find_binaries(17)
    monkeypatch.setenv("SYNCPOINT_POSTGRESQL_17", str(package(tmp_path, 17)))
    assert find_binaries(17) == tmp_path / "packaged" / "17" / "bin"


def test_system_installation_is_fallback_when_download_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for major in (9, 14, 15):
        package(tmp_path, major)
    assert read_major_version(find_binaries()) == 15
    assert "using the PostgreSQL of" in capsys.readouterr().err
    # An explicitly requested version is never replaced by another.
    assert read_major_version(find_binaries(14)) == 14
    with pytest.raises(
        ConfigurationError, match=r"PostgreSQL 16 is not available: .*_16 to the bin"
    ):
        find_binaries(16)


def test_too_old_system_installation_is_not_used(tmp_path: Path) -> None:
    package(tmp_path, 12)
    with pytest.raises(
        ConfigurationError,
        match=r"PostgreSQL 18 is not available: .* SYNCPOINT_POSTGRESQL_18 to the bin",
    ):
        find_binaries()


def test_inaccessible_cache_is_replaced_by_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root's cache is not accessible to the user that runs the server."""
    monkeypatch.setattr(embedded, "server_user", lambda: 65534)
    monkeypatch.setattr(embedded, "is_world_accessible", lambda path: "cache of root" in str(path))
    assert find_binaries(17) == tmp_path / "cache of root" / "postgresql-17" / "bin"


def test_directory_access_is_derived_from_permissions(tmp_path: Path) -> None:
    closed = tmp_path / "closed"
    closed.mkdir(mode=0o700)
    (closed / "open").mkdir()
    assert not embedded.is_world_accessible(closed / "open")
    assert embedded.is_world_accessible(Path(os.sep))


def test_binaries_that_do_not_run_are_reported(tmp_path: Path) -> None:
    directory = package(tmp_path, 15)
    (directory / "postgres").write_text("#!/bin/sh\necho no library >&2\nexit 127\n")
    with pytest.raises(ConfigurationError, match=r"bin/postgres does not run: no library"):
        read_major_version(directory)
