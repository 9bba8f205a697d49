"""A saga function reads the diagnostics of a declared error from a real PostgreSQL server."""

from __future__ import annotations

from contextlib import closing

import django.db
import psycopg
import psycopg2
import pytest
import sqlalchemy.exc

from syncpoint import Coordinator, Sagas

DUPLICATE = "CREATE TEMP TABLE t (a int CONSTRAINT once UNIQUE); INSERT INTO t VALUES (1), (1)"


@pytest.mark.parametrize("driver", [psycopg, psycopg2], ids=lambda driver: driver.__name__)
@pytest.mark.parametrize("orm", ["none", "django", "sqlalchemy"])
async def test_saga_reads_the_violated_constraint(database, driver, orm):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    errors = (driver.IntegrityError, django.db.IntegrityError, sqlalchemy.exc.IntegrityError)

    @sagas.step(harmless=True, errors=errors)
    def insert() -> None:
        with closing(driver.connect(database)) as connection:
            try:
                connection.cursor().execute(DUPLICATE)
            except driver.IntegrityError as error:
                if orm == "django":
                    raise django.db.IntegrityError(*error.args) from error
                if orm == "sqlalchemy":
                    raise sqlalchemy.exc.IntegrityError(DUPLICATE, {}, error) from error
                raise

    @sagas.saga
    async def register() -> list[str | None]:
        try:
            await insert()
        except django.db.IntegrityError as error:
            found = error.__cause__
        except sqlalchemy.exc.IntegrityError as error:
            found = error.orig
        except driver.IntegrityError as error:
            found = error
        assert isinstance(found, driver.errors.UniqueViolation)
        code = found.sqlstate if driver is psycopg else found.pgcode
        return [code, found.diag.constraint_name, found.diag.column_name]

    async with coordinator:
        assert await register() == ["23505", "once", None]
