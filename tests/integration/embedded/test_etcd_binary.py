"""Locating or building the etcd binary, and the errors when that fails."""

from __future__ import annotations

from pathlib import Path

import pytest

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.embedded.etcd import CURRENT, OLD, find_etcd
from syncpoint.coordinator.errors import ConfigurationError

GO = """#!/bin/sh
case "$1" in
  mod) touch go.mod ;;
  get) [ -e go.mod ] && echo "$3" > wanted ;;
  build)
    [ "$CGO_ENABLED" = 0 ] || exit 1
    while [ "$1" != -o ]; do shift; done
    { echo '#!/bin/sh'; echo "echo 'etcd Version: $(cat wanted)'"; } > "$2" ;;
esac
"""


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only PATH directory besides that of the shell tools. The cache is empty."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for variable in ("SYNCPOINT_ETCD", "SYNCPOINT_ETCD_3_4"):
        monkeypatch.delenv(variable, raising=False)
    directory = tmp_path / "programs"
    directory.mkdir()
    for tool in ("sh", "cat", "touch"):
        (directory / tool).symlink_to(f"/bin/{tool}")
    monkeypatch.setenv("PATH", str(directory))
    monkeypatch.setattr(downloads, "RETRY_DELAYS", (0.0, 0.0, 0.0))
    return directory


def write(path: Path, text: str) -> Path:
    path.write_text(text)
    path.chmod(0o755)
    return path


def test_binary_is_built_once(programs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    go = write(programs / "go", GO)
    built = find_etcd()
    assert "go.etcd.io/etcd/server/v3@v3.7." in built.read_text()
    go.unlink()
    assert find_etcd() == built
    assert capsys.readouterr().err.count("building etcd") == 1
    assert sorted(path.name for path in built.parent.iterdir()) == ["etcd-3.7.3", "etcd.lock"]


def test_debian_package_is_preferred_on_request(
    programs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(programs / "go", GO)
    monkeypatch.setenv("SYNCPOINT_ETCD", "debian")
    built = find_etcd()  # this machine cannot unpack the package
    assert built.name == "etcd-3.7.3"
    packaged = write(built.with_name("etcd-debian"), "#!/bin/sh")
    assert find_etcd() == packaged
    monkeypatch.delenv("SYNCPOINT_ETCD")
    assert find_etcd() == built


def test_transient_module_download_failure_is_retried(programs: Path) -> None:
    fails_once = '  get) [ -e "$0.failed" ] || { touch "$0.failed"; exit 1; }; '
    write(programs / "go", GO.replace("  get) ", fails_once))
    assert "go.etcd.io/etcd/server/v3@v3.7." in find_etcd().read_text()


def test_error_lists_all_sources_when_none_works(programs: Path) -> None:
    with pytest.raises(ConfigurationError) as caught:
        find_etcd()
    message = str(caught.value)
    assert "there is no program `go`" in message and "dpkg-deb are not available" in message
    assert "install Go" in message and "SYNCPOINT_ETCD" in message
    write(programs / "go", "#!/bin/sh\necho needs a newer Go >&2; exit 1")
    with pytest.raises(ConfigurationError, match="needs a newer Go"):
        find_etcd()
    with pytest.raises(ConfigurationError, match="SYNCPOINT_ETCD_3_4"):
        find_etcd(OLD)


@pytest.mark.parametrize(
    ("variable", "version"), [("SYNCPOINT_ETCD", CURRENT), ("SYNCPOINT_ETCD_3_4", OLD)]
)
def test_configured_binary_is_used(
    programs: Path, monkeypatch: pytest.MonkeyPatch, variable: str, version: str
) -> None:
    mine = write(programs / "mine", "#!/bin/sh")
    monkeypatch.setenv(variable, str(mine))
    assert find_etcd(version) == mine
    monkeypatch.setenv(variable, str(programs))
    with pytest.raises(ConfigurationError, match=f"{variable} is .* which is not an executable"):
        find_etcd(version)
