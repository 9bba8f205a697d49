"""An operator groups, finds, retries and audits the dead letters of a real handler in a browser."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from aiokafka import AIOKafkaProducer
from playwright.sync_api import expect

from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.participants.kafka.consumer.value_search import MAX_SCANNED_LETTERS
from syncpoint.participants.kafka.outbox.consumer_tables import REQUEST_TABLE
from tests.support.browser import browser, log_in, open_page
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.layout import OVERFLOW
from tests.support.participants.kafka.consuming import INSERT_HANDLED, ConsumingService
from tests.support.servers.daemon import daemon
from tests.support.waiting import until

__all__ = ["browser"]

SECRET = "hunter2-hunter2"
CONFIG = """
cluster = "shop"
log = "sqlite:///{directory}/log.db"
[participants.shop]
kind = "postgresql"
url = "{orders.url}"
[participants.events]
kind = "kafka"
bootstrap_servers = "{orders.servers}"
mode = "outbox"
outbox = "shop"
"""


def run_in_thread(coroutine):
    with ThreadPoolExecutor(1) as thread:  # Playwright has this thread's event loop
        thread.submit(asyncio.run, coroutine).result()


async def bill(record):
    number = json.loads(record.value)["number"]
    if number < 30:
        raise ValueError(f"order E-{number} has no customer")
    if number < 32:
        raise ValueError(f"order E-{number} has no address")
    if number == 32:
        raise KeyError("vat")


async def store_dead_letters(orders, **options):
    """Store 33 dead letters. The record that follows them supersedes the first."""
    async with AIOKafkaProducer(bootstrap_servers=orders.servers) as producer:
        for number in range(34):
            value = {"number": number, "city": "Lisbon" if number == 7 else "", "token": SECRET}
            key = f"<i>E-{number % 33}-{SECRET}"
            await producer.send(orders.topic, json.dumps(value).encode(), key.encode())
    async with ConsumingService(orders, **options) as service, service.running(bill, attempts=1):
        await until(lambda: orders.read_positions() == {0: 34})


async def perform_retries(orders):
    async def handle(record):
        connection = await service.database.connection()
        await connection.execute(INSERT_HANDLED, [json.loads(record.value)["number"]])

    async with ConsumingService(orders) as service, service.running(handle, attempts=1):
        await orders.expect(range(1, 33))


def add_later_letters(orders, count):
    orders.query(
        "INSERT INTO syncpoint_dead_letter (participant, group_id, topic, partition, "
        f"record_offset, value, error_type, error) SELECT 'events', '{orders.group}', "
        f"'{orders.topic}', 0, 100 + n, 'Madrid', 'OSError', '' "
        f"FROM generate_series(1, {count}) AS n"
    )


def confirm(page):
    page.get_by_label("Reason").fill("fixed")
    page.locator("form.act button.main").click()


@pytest.fixture
def running(request, orders, tmp_path):
    """A daemon without a payload codec. The parameter has the options of the consumer's process."""
    run_in_thread(store_dead_letters(orders, **getattr(request, "param", {})))
    (tmp_path / "syncpoint.toml").write_text(CONFIG.format(directory=tmp_path, orders=orders))
    with daemon(tmp_path) as started:
        started.wait_until_ready()
        group = f"/api/v1/consumers?name=events/{orders.group}"
        started.wait_for(lambda: started.get(group, started.reader).status_code == 200)
        yield started


@pytest.fixture
def command(tmp_path, capsys):
    """Run a command, and return its output."""

    def run(*words):
        with ThreadPoolExecutor(1) as thread:
            arguments = [*words, "--config", str(tmp_path / "syncpoint.toml")]
            assert thread.submit(main, arguments).result() == 0
        return capsys.readouterr().out

    return run


def test_errors_are_grouped_by_class_and_place(browser, running, orders, command):
    token = running.token("ann", Role.RESOLVER)
    path = f"/consumers?name=events/{orders.group}"
    with open_page(browser, running.url) as page:
        log_in(page, token)
        page.goto(path)
        expect(page.locator("#errors b")).to_have_text(["30", "2", "1"])
        first = page.locator("#errors tbody tr").first
        expect(first).to_contain_text("ValueError in bill() at test_many_dead_letters.py:")
        expect(first).to_contain_text("oldest: order E-0 has no customer")
        page.set_viewport_size({"width": 360, "height": 800})
        assert page.evaluate(OVERFLOW) == 0

        page.locator("#errors tr", has_text="KeyError").get_by_text("Discard").click()
        confirm(page)
        expect(page.locator("main")).to_contain_text("Discarded 1 of 1")
        page.goto("/audit")
        record = f'33: {orders.topic}/0 at offset 32 with key "<i>E-32-**********"'
        expect(page.get_by_text(record)).to_be_visible()

    errors = running.get(f"/api/v1{path}", token).json()["errors"]["groups"]
    assert json.loads(command("consumers", "errors", orders.group, "--json"))["groups"] == errors
    assert errors[1]["error"] in command("consumers", "errors", orders.group)
    assert "bill()" not in running.get(f"/api/v1{path}", running.reader).text
    choice = "--error", errors[1]["error"], "--reason", "tests", "--yes"
    assert "Discarded 2 of 2" in command("consumers", "discard", orders.group, *choice)


def test_retry_of_all_leaves_out_the_superseded_and_is_audited(browser, running, orders):
    origin = f"8: {orders.topic}/0 at offset 7"
    with open_page(browser, running.url) as page:
        log_in(page, running.token("ann", Role.OPERATOR))
        page.goto(f"/consumers?name=events/{orders.group}")
        page.get_by_role("button", name="Retry all 33").click()
        expect(page.get_by_role("heading", level=1)).to_have_text("Retry 32 dead letters")
        add_later_letters(orders, 1)
        confirm(page)
        expect(page.locator("#retries")).to_contain_text("retry waiting")
        run_in_thread(perform_retries(orders))
        assert orders.query("SELECT id FROM syncpoint_dead_letter ORDER BY id") == [(1,), (34,)]
        assert not orders.query(f"SELECT 1 FROM {REQUEST_TABLE} WHERE letter_id = 34")

        page.goto("/audit")
        page.locator("summary", has_text="affected").click()
        expect(page.get_by_text(f'{origin} with key "<i>E-7-**********"')).to_be_visible()
        assert SECRET not in page.content()
    for path in ("/audit", "/api/v1/audit"):
        text = running.get(path, running.reader).text
        assert origin in text and "E-7" not in text


@pytest.mark.parametrize("running", [{"payload_codec": aes_codec(OLD_KEY)}], indirect=True)
def test_search_finds_letters_with_encoded_errors(browser, running, orders, command):
    with open_page(browser, running.url) as page:
        log_in(page, running.token("ann", Role.OPERATOR))
        for text, letter_id in (("lisbon", 8), ("KeyError", 33)):
            page.goto(f"/search?q={text}")
            expect(page.get_by_role("heading", level=1)).to_have_text(f"Dead letter {letter_id}")
            assert f"dead letter events/{orders.group}/{letter_id}:" in command("find", text)
        page.goto(f"/search?q={orders.group}")
        expect(page.locator(".matches tbody tr")).to_have_count(10)
        expect(page.locator("main")).to_contain_text("10 dead letters of events with this group")
        page.goto("/search?q=hunter2")
        expect(page.locator("main")).to_contain_text("Nothing found")
        page.goto(f"/consumers?name=events/{orders.group}")
        expect(page.locator("#errors b")).to_have_text(["32", "1"])
        expect(page.locator("#errors")).to_contain_text("set payload_codec")

        add_later_letters(orders, MAX_SCANNED_LETTERS)
        page.goto("/search?q=lisbon")
        expect(page.locator("main .alert", has_text="value")).to_contain_text("the newest")
