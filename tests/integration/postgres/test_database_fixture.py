"""The fixture `database` passes no session state from one test to the next."""

from __future__ import annotations

import pytest

from tests.support.servers.postgres import clean_database, query


@pytest.mark.parametrize(("name", "value"), [("lock_timeout", "5s"), ("role", "pg_monitor")])
def test_setting_of_a_reused_connection_ends_with_its_test(postgres_server, database, name, value):
    default = query(database, f"SHOW {name}")
    query(database, f"SET {name} = '{value}'")
    assert query(clean_database(postgres_server), f"SHOW {name}") == default
