"""The values of a SQL participant's `auto_enlist`."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine

from syncpoint import ConfigurationError, Coordinator
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

REMOVED = r"auto_enlist=True has been removed: give auto_enlist='strict', .*commit\(\)"


@pytest.mark.parametrize(
    ("kind", "url"),
    [(PostgreSQL, "postgresql+psycopg://app@db/notes"), (MySQL, "mysql+pymysql://app@db/notes")],
)
@pytest.mark.parametrize(
    ("value", "message"), [(True, REMOVED), (1, "is 1"), ("Strict", "'Strict'")]
)
def test_auto_enlist_other_than_strict_is_rejected(kind, url, value, message):
    with pytest.raises(ConfigurationError, match=message):
        kind("notes", create_engine(url), auto_enlist=value)


@pytest.mark.parametrize("kind", ["postgresql", "mysql"])
def test_auto_enlist_in_a_file_may_be_false_but_not_true(tmp_path, kind):
    def load(value):
        file = tmp_path / "syncpoint.toml"
        file.write_text(
            f'cluster = "shop"\nlog = "memory:"\n[participants.notes]\nkind = "{kind}"\n'
            f'url = "{kind}://app@db/notes"\nauto_enlist = {value}\n'
        )
        return Coordinator.from_config(file)

    for value in ("false", '"false"'):
        assert load(value).participant("notes").name == "notes"
    for value in ("true", '"true"'):
        with pytest.raises(ConfigurationError, match=REMOVED):
            load(value)
