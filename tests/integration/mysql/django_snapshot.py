"""A program that tests Django's ORM in a snapshot of MySQL; Django is configured once a process."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import django
import pymysql
import pytest
from django.conf import settings
from django.db import Error, connection, models, transaction

from syncpoint import Coordinator, TransactionError
from syncpoint.django import participant
from syncpoint.participants.memory import Memory
from tests.support.waiting import PATIENCE, until_blocking

DRIVER, CONNECT_ARGS = json.loads(sys.argv[1])
if DRIVER == "pymysql":
    pymysql.install_as_MySQLdb()
DATABASE = {name.upper(): value for name, value in CONNECT_ARGS.items()}
DATABASE |= {"ENGINE": "django.db.backends.mysql", "NAME": CONNECT_ARGS["database"]}
settings.configure(DATABASES={"default": DATABASE})
django.setup()


class Account(models.Model):
    id = models.CharField(primary_key=True, max_length=64)
    balance = models.IntegerField()

    class Meta:
        app_label = "bank"
        db_table = "account"


def run(statement: str) -> int:
    with pymysql.connect(**CONNECT_ARGS, autocommit=True) as other, other.cursor() as cursor:
        return cursor.execute(statement)


def main() -> None:
    stock, alice = participant(), Account.objects.filter(id="alice")
    other = Memory("other")
    coordinator = Coordinator("memory:django", cluster="bank", participants=[stock, other])
    with (
        coordinator.blocking.snapshot(other, timeout=PATIENCE),
        pytest.raises(TransactionError, match="not include"),
    ):
        alice.get()
    run("CREATE TABLE zone (id int)")
    with coordinator.blocking.snapshot(stock, timeout=PATIENCE):
        run("UPDATE account SET balance = 50")
        for misuse in (lambda: alice.update(balance=0), alice.select_for_update().get):
            with pytest.raises(TransactionError, match="read-only"), transaction.atomic():
                misuse()
            assert alice.get().balance == 100
        with pytest.raises(Error):
            transaction.commit()
        connection.close()
        assert alice.get().balance == 100
        with stock.blocking.connection().cursor() as cursor:
            cursor.execute("SELECT sum(balance) FROM account")
            assert cursor.fetchone() == (200,)

    with ThreadPoolExecutor() as pool, coordinator.blocking.snapshot(stock, timeout=PATIENCE):
        connection.cursor().execute("SELECT * FROM zone")
        pool.submit(run, "RENAME TABLE account TO a, zone TO z, a TO account, z TO zone")
        waiting = "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'"
        until_blocking(lambda: run(waiting))
        with pytest.raises(Error, match="Deadlock"):
            alice.get()
        with pytest.raises(TransactionError, match="has ended"):
            alice.get()

    assert alice.get().balance == 50
    coordinator.transactional(lambda: alice.update(balance=7))()
    connection.close()


if __name__ == "__main__":
    main()
