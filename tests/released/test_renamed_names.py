"""The lists of renamed names in the upgrade guide and the changelog match the code."""

from __future__ import annotations

import importlib
import re

from syncpoint import Settings
from tests.repository.docs.pages import DOCS, ROOT

RENAME = re.compile(r"`(\w+)` → `(\w+)`")
GUIDE = (DOCS / "operations/earlier-upgrades.md").read_text("utf-8")
_, SETTINGS, *MODULES = GUIDE.partition("### Renamed names")[2].partition("\n#")[0].split("\n- ")
CHANGELOG = (ROOT / "CHANGELOG.md").read_text("utf-8")
MODULES += CHANGELOG.split("### Renamed in older module paths")[1].split("\n#")[0].split("\n- ")[1:]


def test_listed_old_names_are_aliases_of_the_new_ones() -> None:
    renames = [(item.split("`")[1], *pair) for item in MODULES for pair in RENAME.findall(item)]
    assert len(renames) == "".join(MODULES).count("→") > 0
    for path, old, new in renames:
        module = importlib.import_module(path)
        assert getattr(module, old) is getattr(module, new), (path, old)


def test_listed_settings_accept_both_names() -> None:
    renames = RENAME.findall(SETTINGS)
    assert renames
    for old, new in renames:
        value = (getattr(Settings(), new) or 1) * 2
        assert Settings(**{old: value}) == Settings(**{new: value}) != Settings()
