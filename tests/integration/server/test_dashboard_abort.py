"""The abort of a running transaction in a real browser."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from playwright.sync_api import expect

from syncpoint import Coordinator
from syncpoint._operations.server.access.tokens import Role
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.marks import long
from tests.support.operations import hanging_owner
from tests.support.operations.aborts import find_published
from tests.support.servers.daemon import daemon
from tests.support.servers.postgres import query, temporary_role
from tests.support.servers.signals import suspend_process
from tests.support.waiting import until_blocking

__all__ = ["browser"]

HOLDER = "SELECT pid FROM pg_stat_activity WHERE state = 'idle in transaction'"


@pytest.fixture
def owner(tmp_path, database):
    command = [
        sys.executable,
        "-m",
        hanging_owner.__name__,
        f"sqlite:///{tmp_path}/log.db",
        database,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def watcher(database):
    """The URL for a role that can see every session, but cannot end one."""
    with temporary_role(database, "IN ROLE pg_read_all_stats") as url:
        yield url


def serve(directory, url):
    hanging_owner.write_config(directory, "sqlite:///log.db", url)
    return daemon(directory)


def wait_until_listed(running, transaction):
    running.wait_until_ready()
    running.wait_for(
        lambda: transaction in running.get("/api/v1/transactions", running.reader).text
    )


def freeze(directory, owner):
    """Suspend the owner once its heartbeat identifies its session."""

    async def wait():
        async with Coordinator(f"sqlite:///{directory}/log.db", cluster="shop") as operator:
            await find_published(operator)

    with ThreadPoolExecutor() as pool:  # Playwright occupies this thread's event loop
        pool.submit(asyncio.run, wait()).result()
    suspend_process(owner.pid)


def abort(page, transaction):
    page.goto(f"/transactions/{transaction}")
    page.get_by_label("Reason").fill("it blocks others")
    page.get_by_role("button", name="Abort").click()
    page.locator("form.act button.main").click()


def test_abort_lets_the_waiting_client_continue(tmp_path, database, owner, browser):
    transaction = owner.stdout.readline().strip()
    waiter = threading.Thread(target=query, args=(database, hanging_owner.DEBIT), daemon=True)
    waiter.start()
    with serve(tmp_path, database) as running, open_page(browser, running.url) as page:
        wait_until_listed(running, transaction)
        start_session(page, running.token("ann", Role.RESOLVER))
        assert waiter.is_alive()
        abort(page, transaction)
        expect(page.locator("main .lead")).to_contain_text("Done")
        waiter.join(1)
        assert not waiter.is_alive()
    assert "an operator has aborted it" in owner.stdout.readline()


@pytest.mark.parametrize("is_bulk", [False, long(True)])
def test_api_frees_the_locks_of_a_frozen_owner(tmp_path, database, owner, is_bulk):
    transaction = owner.stdout.readline().strip()
    path = "/transactions/abort" if is_bulk else f"/transactions/{transaction}/resolve"
    request = {"reason": "it blocks others"} | ({} if is_bulk else {"verb": "abort"})
    with serve(tmp_path, database) as running:
        wait_until_listed(running, transaction)
        freeze(tmp_path, owner)
        headers = {"Authorization": f"Bearer {running.token('ann', Role.ADMIN)}"}
        with httpx.Client(base_url=f"{running.url}/api/v1", headers=headers, timeout=30) as client:
            preview = client.post(path, json=request).raise_for_status().json()
            assert query(database, HOLDER)
            confirmation = request | {"version": preview["version"], "dry_run": False}
            with ThreadPoolExecutor() as pool:
                response = pool.submit(client.post, path, json=confirmation)
                query(database, f"SET lock_timeout = '5s'; {hanging_owner.DEBIT}")
            response.result().raise_for_status()


@pytest.mark.long
def test_locks_that_remain_are_shown_until_they_are_free(
    tmp_path, database, watcher, owner, browser
):
    transaction = owner.stdout.readline().strip()
    ((session,),) = query(database, HOLDER)
    with serve(tmp_path, watcher) as running, open_page(browser, running.url) as page:
        wait_until_listed(running, transaction)
        freeze(tmp_path, owner)
        start_session(page, running.token("ann", Role.RESOLVER))
        abort(page, transaction)
        expect(page.locator("main .lead")).to_contain_text("Not finished")
        expect(page.locator("main .lead")).to_contain_text(f"session {session} of accounts")
        page.goto("/")
        expect(page.locator("main")).to_contain_text("An aborted transaction still holds locks")
        expect(page.locator("main")).not_to_contain_text("Healthy")
        page.goto(f"/transactions/{transaction}")
        expect(page.locator(".next")).to_contain_text(f"session {session} of accounts")
        expect(page.get_by_role("button", name="Abort again")).to_be_visible()

        def count_rows(state):
            page.goto(f"/transactions?state={state}")
            return page.locator(f'main tbody tr:has(a[href$="{transaction}"])').count()

        assert [count_rows(state) for state in ("", "in-flight", "aborted")] == [1, 1, 0]
        assert count_rows("&ended=true") == 1  # the tab All
        query(database, f"SELECT pg_terminate_backend({session})")
        until_blocking(lambda: (count_rows("in-flight"), count_rows("aborted")) == (0, 1))
        page.goto("/")
        expect(page.locator("main")).not_to_contain_text("still holds locks")
