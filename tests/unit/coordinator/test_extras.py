"""Installation hints give a command that works for this installation."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from syncpoint.coordinator import errors
from syncpoint.coordinator.errors import INDEX_NAME, install_command, requires_extra

ROOT = Path(__file__).parents[3]


def installed_from(monkeypatch: pytest.MonkeyPatch, source: object) -> None:
    direct_url = None if source is None else json.dumps(source)
    distribution = SimpleNamespace(read_text=lambda name: direct_url)
    monkeypatch.setattr(errors, "distribution", lambda name: distribution)


def test_install_command_uses_installation_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "my clone"
    directory.mkdir()
    installed_from(monkeypatch, {"url": directory.as_uri(), "dir_info": {}})
    assert install_command("serve") == f"pip install '{directory}[serve]'"
    url = "https://git.example/syncpoint"
    for source, named in (
        ({"vcs_info": {"vcs": "git"}}, f"git+{url}"),
        ({"vcs_info": {"vcs": "git", "requested_revision": "v0.2"}}, f"git+{url}@v0.2"),
        ({"archive_info": {}}, url),
    ):
        installed_from(monkeypatch, {"url": url, **source})
        assert install_command("serve") == f"pip install 'syncpoint[serve] @ {named}'"


@pytest.mark.parametrize("source", [None, {"url": "file:///not/there"}])
def test_install_command_with_unknown_source(
    source: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed_from(monkeypatch, source)
    assert install_command("etcd") == "pip install '.[etcd]' in a clone of Syncpoint's repository"
    monkeypatch.setattr(errors, "INDEX_NAME", "syncpoint")
    assert install_command("etcd") == "pip install 'syncpoint[etcd]'"


def test_module_with_missing_dependencies_lists_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "psycopg", None)
    hint = re.escape(install_command("postgres"))
    with pytest.raises(ModuleNotFoundError, match=hint), requires_extra("postgres"):
        import psycopg  # noqa: F401


def test_documentation_uses_same_install_command() -> None:
    folders = (ROOT / name for name in ("docs", "docker", "examples"))
    pages = [
        ROOT / "README.md",
        *(path for directory in folders for path in directory.rglob("*.*")),
    ]
    texts = [page.read_text("utf-8") for page in pages if page.suffix not in (".png", ".pyc")]
    hints = re.findall(r"pip install (?:-\S+ )*'([^'\[]*)\[", "\n".join(texts))
    assert len(hints) > 5 and {*hints} <= {INDEX_NAME or ".", "/path/to/syncpoint"}
