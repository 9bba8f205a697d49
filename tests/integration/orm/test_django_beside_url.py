"""Django's work that would bypass a participant with a URL of its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.marks import long_except
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE

TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"


def run(*arguments: str) -> None:
    command = [sys.executable, "-m", "tests.integration.orm.django_beside_url", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("when", ["early", "late"])
def test_django_cannot_bypass_postgresql(database, second_database, when):
    for url in (database, second_database):
        query(url, f"CREATE OR REPLACE FUNCTION take() RETURNS void LANGUAGE sql AS $$ {TAKE} $$")
    run(database, second_database, when)


@pytest.mark.parametrize("when", long_except(["early", "late"], "early"))
def test_django_cannot_bypass_mysql(mysql_database, second_mysql_database, when):
    for each in (mysql_database, second_mysql_database):
        each.query(f"CREATE FUNCTION take() RETURNS int DETERMINISTIC BEGIN {TAKE}; RETURN 1; END")
    run(mysql_database.url, second_mysql_database.url, when)
