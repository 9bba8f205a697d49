"""The examples of the configuration reference are accepted. Nothing connects to their hosts."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from syncpoint.postgres import PostgreSQL
from tests.integration.howto import page

TEXT = (page.DOCS / "reference/configuration.md").read_text("utf-8")


def test_example_file_loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [configuration] = page.blocks(TEXT, "toml")
    [snippet] = page.blocks(TEXT, "python")
    (tmp_path / "syncpoint.toml").write_text(configuration)
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets/ledger-url").write_text("postgresql://app@db2/ledger\n")
    monkeypatch.setenv("ACCOUNTS_PASSWORD", "p@ss/word")
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {}
    exec(snippet, names)
    assert names["coordinator"].settings.timeout == 10
    assert "db1" in repr(names["accounts"])
    assert "db2" in repr(names["coordinator"].participant("ledger"))


def test_url_forms_name_the_same_database() -> None:
    urls = re.findall(r"^\| [\w ]+ \| `(.*)` \|$", TEXT, re.MULTILINE)
    assert urls
    for url in urls:
        assert "/shop" in repr(PostgreSQL("accounts", url))
