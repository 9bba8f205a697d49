"""An operator who has only the log resolves the sagas that a missing migration has parked."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import psycopg
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint._operations.server.access.tokens import Role
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import FAST_SETTINGS
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.marks import long
from tests.support.saga.journals import JournalFile
from tests.support.servers.daemon import daemon
from tests.support.waiting import until_blocking

__all__ = ["browser"]


def define_order(sagas, accounts, database, released):
    @sagas.step
    def reserve(number: int) -> None:
        if not number:
            raise KeyError("another bug")

    @reserve.compensation
    def release(result: object, number: int) -> None:
        released.append(number)

    @sagas.step(barrier=accounts, pivot=True)
    def charge(number: int) -> None:
        with psycopg.connect(database) as connection, sagas.barrier(connection):
            connection.execute("INSERT INTO receipt VALUES (%s)", (number,))

    @sagas.saga(timeout=3600)
    def order(number: int) -> None:
        reserve(number)
        charge(number)

    return order


def use_command(verb, directory, browser):
    options = ["--error", "UndefinedTable", "--reason", "migrated", "--yes"]
    command = [sys.executable, "-m", "syncpoint", "sagas", verb, *options]
    subprocess.run(command, cwd=directory, check=True)


def use_dashboard(verb, directory, browser):
    with daemon(directory) as running:
        running.wait_until_ready()
        with open_page(browser, running.url, width=1280, height=800) as page:
            start_session(page, running.token("ann", Role.ADMIN))
            page.goto("/needs")
            row = page.locator(".groups tbody tr").filter(has_text="UndefinedTable")
            row.get_by_role("button", name=verb).click()
            page.get_by_label("Reason").fill("migrated")
            page.locator("button.main").click()
            parked = "/api/v1/sagas?state=parked&error=UndefinedTable"
            until_blocking(lambda: running.get(parked, running.reader).json().get("sagas") == [])


def run_service(database, tmp_path, verb):
    """Park three orders, yield to the operator, and check their outcomes."""
    log = f"sqlite:///{JournalFile(tmp_path).log}"
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator(log, cluster="shop", participants=[accounts], settings=FAST_SETTINGS)
    released = []
    sagas = Sagas(coordinator)
    order = define_order(sagas, accounts, database, released)
    with coordinator.blocking, psycopg.connect(database, autocommit=True) as connection:
        sagas._starter.wait(accounts.barriers.create())
        other, *handles = (order.start(number) for number in range(3))
        for handle in handles:
            with pytest.raises(TransactionError, match="ran out of attempts: UndefinedTable"):
                handle.result()
        connection.execute("CREATE TABLE receipt (number int)")
        yield
        for handle in handles:
            with nullcontext() if verb == "resume" else pytest.raises(SagaCompensated):
                handle.result()
        charged = sorted(number for (number,) in connection.execute("TABLE receipt"))
        assert (charged, sorted(released)) == (([1, 2], []) if verb == "resume" else ([], [1, 2]))
        with pytest.raises(TransactionError, match="ran out of attempts: KeyError"):
            other.result()


@pytest.mark.parametrize(
    ("act", "verb"),
    [
        (use_command, "compensate"),
        (use_dashboard, "resume"),
        long(use_command, "resume"),
        long(use_dashboard, "compensate"),
    ],
)
def test_one_action_resolves_all_sagas_with_the_error(database, tmp_path, browser, act, verb):
    service = run_service(database, tmp_path, verb)
    with ThreadPoolExecutor(1) as thread:  # the browser runs an event loop in this one
        try:
            thread.submit(next, service).result()
            act(verb, tmp_path, browser)
            assert thread.submit(next, service, "ended").result() == "ended"
        finally:
            thread.submit(service.close).result()
