"""Take the screenshots of `docs/dashboard.md`: `python -m tests.pictures [--minutes 4]`.

Two services work on real databases for that time. The pages then show several problems: quarantined
branches, a session that waits for them, a parked saga and a drained member.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from syncpoint import Sagas
from syncpoint._demo.apps.transfer import build_service
from syncpoint._demo.environment import ACCOUNTS, start_environment
from syncpoint.coordinator.server.access.principal import Role
from tests.support.browser import PAGE_TIMEOUT_MS, chromium, log_in, open_page
from tests.support.coordinator.orphans import leave_prepared
from tests.support.servers.daemon import Daemon, daemon

OUTPUT_DIRECTORY = Path(__file__).parents[1] / "docs/dashboard"
QUERY = "UPDATE account SET balance = balance + 1 WHERE id = 1 /* month-end interest */"
PARKED, LEFT_ACCOUNT = "order-1041", 1


class OutOfStock(Exception):
    """A declared error of the warehouse."""


async def work(config: Path) -> None:
    """Run a service with occasional transfers and one order saga."""
    coordinator, transfer = build_service(config)
    sagas = Sagas(coordinator)

    @sagas.step(compensation_attempts=3)
    async def reserve(order: str) -> str:
        await asyncio.sleep(random.uniform(0.01, 0.2))
        return f"r-{order}"

    @reserve.compensation
    async def release(reservation: object, order: str) -> None:
        if order == PARKED:
            raise ConnectionError("the warehouse does not answer")

    @sagas.step(errors=(OutOfStock,))
    async def pack(order: str) -> None:
        await asyncio.sleep(random.uniform(0.01, 0.2))
        raise OutOfStock("no box of that size is left")

    @pack.compensation
    async def unpack(packed: object, order: str) -> None:
        """Nothing was packed."""

    @sagas.saga
    async def place_order(order: str) -> None:
        await reserve(order)
        await pack(order)

    async with coordinator:
        await place_order.with_id(PARKED).start(PARKED)
        while not coordinator.is_drained:
            source, target = random.sample(range(LEFT_ACCOUNT + 1, ACCOUNTS + 1), 2)
            await transfer(source, target, random.randint(1, 9))
            await asyncio.sleep(random.expovariate(20))
        await asyncio.Event().wait()


@contextmanager
def services(config: Path, count: int) -> Iterator[None]:
    command = [sys.executable, "-m", "tests.pictures", "--work", str(config)]
    with ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.kill)
        yield


@contextmanager
def blocked_session(url: str) -> Iterator[None]:
    """Run an unrelated statement that blocks on an unresolved branch."""
    program = f"import psycopg; psycopg.connect({url!r}, autocommit=True).execute({QUERY!r})"
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        yield
        process.kill()


def take_screenshot(page: Page, name: str, path: str) -> None:
    """Save a screenshot of the whole page once it has loaded."""
    page.goto(path)
    page.wait_for_load_state("load")
    page.wait_for_timeout(1000)  # for the first live update
    page.screenshot(path=OUTPUT_DIRECTORY / f"{name}.png", full_page=True)


def drain_one(page: Page) -> None:
    """Drain a member through the dashboard, so that the audit log records it."""
    page.goto("/members")
    page.locator("tr", has_text="serving").locator("a.id").first.click()
    page.get_by_label("Reason").fill("new disks for its host")
    page.get_by_role("button", name="Drain").click()
    page.locator("button.main").click()
    page.get_by_text("Done", exact=True).wait_for()


def take_all_screenshots(running: Daemon, orphan: str) -> None:
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=chromium()) as browser,
        open_page(browser, running.url, height=800) as page,
    ):
        page.set_default_timeout(PAGE_TIMEOUT_MS)
        log_in(page, running.token("ada", Role.ADMIN))
        drain_one(page)
        take_screenshot(page, "overview", "/")
        take_screenshot(page, "transactions", "/transactions")
        take_screenshot(page, "transaction", f"/transactions/{orphan}")
        take_screenshot(page, "needs", "/needs")
        take_screenshot(page, "saga", f"/sagas/{PARKED}")
        take_screenshot(page, "participants", "/participants")
        take_screenshot(page, "members", "/members")
        take_screenshot(page, "audit", "/audit")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.pictures")
    parser.add_argument("--minutes", type=float, default=4.0, help="of work before the pictures")
    parser.add_argument("--work", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        asyncio.run(work(options.work))
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="syncpoint-")))
        environment = stack.enter_context(start_environment(with_topic=False))
        config = environment.write_config(directory)
        running = stack.enter_context(daemon(directory))
        running.wait_until_ready()
        stack.enter_context(services(config, 2))
        time.sleep(60 * options.minutes)
        orphan, _ = leave_prepared(
            config, *environment.databases, account=LEFT_ACCOUNT, forgotten=True
        )
        stack.enter_context(blocked_session(environment.accounts.url))
        take_all_screenshots(running, orphan.transaction)


if __name__ == "__main__":
    main()
