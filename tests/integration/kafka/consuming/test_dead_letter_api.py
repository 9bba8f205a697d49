"""Dead letters in the daemon's API and pages: what each role sees, the actions, and their cost."""

from __future__ import annotations

import asyncio
import json

import psycopg
import pytest

from syncpoint._operations.admin import due
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.monitor import dead_letters
from syncpoint.participants.kafka.consumer import letter_reader, retry_status
from syncpoint.participants.kafka.consumer.letter_reader import DeadLetterReader
from syncpoint.participants.kafka.outbox.consumer_tables import REQUEST_TABLE
from syncpoint.participants.kafka.outbox.outbox import Outbox
from tests.integration.kafka.consuming.consumer_commands import ConsumerCommands, read_dead_letters
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.waiting import PATIENCE, until

INSERT = """
INSERT INTO syncpoint_dead_letter (participant, group_id, topic, partition, record_offset,
                                   key, value, header_keys, header_values, error_type, error)
SELECT 'events', %s, %s, 0, n, %s, %s, %s, %s, 'KeyError', 'KeyError: ' || format(%s::text, n)
  FROM generate_series(1, %s) AS n"""
SECRET = "hunter2-hunter2"


class Console:
    """A daemon without the handler, and a client for each role."""

    def __init__(self, orders, harness):
        self.orders = orders
        self.name = f"events/{orders.group}"
        self.harness = harness
        self.clients = {role: harness.client(harness.token(role)) for role in Role}

    async def add(self, message="no rate", count=1, key=b"order-1", value=b"1", headers=None):
        """Insert dead letters. `%s` in the message is each one's offset."""
        names = [name.encode() for name in headers or ()] or None
        record = key, value, names, list((headers or {}).values()) or None
        with psycopg.connect(self.orders.url) as connection:
            connection.execute(
                INSERT, [self.orders.group, self.orders.topic, *record, message, count]
            )
        await self.measure()

    async def measure(self):
        await self.harness.context.poller.consumers.measure()
        await self.harness.poll()

    async def get(self, path, role=Role.OPERATOR, **query):
        query = {"name": self.name, **query} if "/consumers" in path else query
        return await self.clients[role].get(path, params=query)

    async def read(self, path, role=Role.OPERATOR, **query):
        response = await self.get(f"/api/v1{path}", role, **query)
        assert response.status_code == 200, response.text
        return response.json()

    async def read_group(self, total, role=Role.OPERATOR, **query):
        """Return the group's page once `total` dead letters are grouped."""

        async def read():
            found = await self.read("/consumers", role, **query)
            errors = found["errors"]
            return found if errors["grouped"] == total and not errors["is_pending"] else None

        return await until(read)

    async def post(self, verb, role=Role.RESOLVER, **body):
        body = {"name": self.name, "reason": "fixed", **body}
        return await self.clients[role].post(f"/api/v1/consumers/{verb}", json=body)

    async def confirm(self, verb, preview, **body):
        assert preview.status_code == 200, preview.text
        return await self.post(verb, version=preview.json()["version"], dry_run=False, **body)

    async def retry(self, letter_id):
        body = {"id": letter_id, "include_superseded": True}  # Kafka does not have its record
        done = await self.confirm("retry", await self.post("retry", **body), **body)
        assert done.status_code == 200, done.text

    async def expect_retry(self, letter_id, state):
        async def read():
            found = await self.read("/consumers/dead-letter", id=letter_id)
            return found if found["retry"] == state else None

        return await until(read)


@pytest.fixture
async def console(orders, tmp_path, monkeypatch):
    monkeypatch.setattr(retry_status, "KAFKA_TIMEOUT", PATIENCE)
    async with ConsumingService(orders) as daemon:
        harness = ServerHarness(tmp_path, daemon.coordinator, per_second=1e6)
        yield Console(orders, harness)
        await harness.context.poller.dead_letters.stop()


@pytest.fixture
def fetched(monkeypatch):
    """Each statement that monitoring has run, with its rows."""
    results = []
    fetch = Outbox.fetch_for_monitoring

    async def record(self, statement, *values):
        rows = await fetch(self, statement, *values)
        results.append((statement, rows))
        return rows

    monkeypatch.setattr(Outbox, "fetch_for_monitoring", record)
    return results


def count_fetched(fetched, column):
    return sum(column in row for _, rows in fetched for row in rows)


async def test_dead_letters_and_blocked_partitions_need_attention(console, orders):
    await console.add(count=3)
    (view,) = (await console.read_group(3))["groups"]
    assert (view["state"], view["needs_attention"]) == ("up to date", True)
    for name in ("", console.name):
        page = (await console.get("/consumers", name=name)).text
        assert "has dead letters" in page and "state finished" not in page

    orders.query(
        f"INSERT INTO syncpoint_position VALUES ('events', '{orders.group}', '{orders.topic}', 0, "
        "1, 0, '', NULL, 0, 'ValueError')"
    )
    await console.measure()
    overview = await console.read("/overview", Role.READER)
    assert overview["needs"] == 4
    needs = await console.read("/needs", Role.READER)
    for groups in (needs["groups"], overview["groups"]):
        assert {x["kind"]: x["count"] for x in groups} == {
            "dead letters": 3,
            "blocked partition": 1,
        }
    for item in needs["needs"]:
        assert (await console.clients[Role.READER].get(item["page"])).status_code == 200


async def test_only_operators_see_data_and_it_is_masked(console, orders, capsys, monkeypatch):
    value = json.dumps({"note": f"<b>{SECRET} \ud800", "pad": "x" * 30_000, "password": SECRET})
    headers = {"authorization": b"letmein", "trace": b"\xff\x1b", "empty": None}
    await console.add("[b]no\x1b rate", 1, f"order-{SECRET}".encode(), value.encode(), headers)
    await console.add("other")

    found = await console.read("/consumers/dead-letter", id=1)
    record = found["record"]
    assert found["letter"]["key"] == "order-**********"
    assert record["is_shortened"] and len(record["value"]) < 21_000
    assert dict(record["headers"]) == {
        "authorization": "*" * 10,
        "trace": "\\xff\x1b",
        "empty": None,
    }
    classes = (await console.read_group(2, Role.READER))["errors"]["groups"]
    assert [(each["count"], each["error"]) for each in classes] == [(2, "")]
    for path, query in (("/consumers", {}), ("/consumers/dead-letter", {"id": 1})):
        for prefix in ("", "/api/v1"):
            text = (await console.get(prefix + path, **query)).text
            assert "order-*" in text and " rate" in text
            assert SECRET not in text and "letmein" not in text and "\x1b" not in text
            for role in (Role.READER, Role.APP):
                text = (await console.get(prefix + path, role, **query)).text
                assert "KeyError" in text
                assert "order-" not in text and " rate" not in text and "xxx" not in text
    assert (await console.get("/api/v1/consumers", Role.READER, error="0")).status_code == 403
    assert "&lt;b&gt;" in (await console.get("/consumers/dead-letter", id=1)).text

    commands = ConsumerCommands(orders, capsys, monkeypatch)
    assert await commands.view("dead-letters") == 0
    assert "order-**********" in commands.output and "KeyError: [b]no\\x1b rate" in commands.output
    assert await commands.view("dead-letters", "--json") == 0
    assert [each["key"] for each in commands.json["dead_letters"]] == [
        "order-" + "*" * 10,
        "order-1",
    ]


async def test_record_that_is_too_large_to_mask_is_not_fetched(console, fetched):
    value = {"pad": "x" * letter_reader.MAX_RECORD_BYTES, "token": SECRET}
    await console.add(key=SECRET.encode(), value=json.dumps(value).encode())
    (listed,) = (await console.read_group(1))["dead_letters"]
    assert (listed["key"], listed["is_withheld"], listed["message"]) == (None, True, "no rate")
    assert "too large to mask" in (await console.get("/consumers/dead-letter", id=1)).text
    assert count_fetched(fetched, "value") == 0


async def test_page_masks_a_limited_amount_and_a_reload_continues(console, fetched):
    await console.add(count=3, value=b"x" * 1000)
    reader = DeadLetterReader(
        console.harness.context.poller.consumers.outboxes["events"], console.orders.group
    )
    for withheld in (1, 0, 0):
        assert sum(each.is_withheld for each in await reader.list_page(0, 50, 2500)) == withheld
    assert count_fetched(fetched, "value") == 3


async def test_equal_errors_are_grouped_and_each_traceback_is_read_once(console, orders, fetched):
    await console.add("no rate\nat offset %s", 2100)
    await console.add("no order %s", 30)
    orders.query("UPDATE syncpoint_dead_letter SET error_type = 'Error' || id WHERE id > 2100")
    errors = (await console.read_group(2130))["errors"]
    assert [each["count"] for each in errors["groups"]] == [2100] + [1] * 19
    assert errors["omitted"] == 11
    assert count_fetched(fetched, "version") < 2130 + 3 * dead_letters.MAX_ERROR_GROUPS
    page = await console.read_group(2130, error=errors["groups"][0]["error"], after=2060)
    assert [each["id"] for each in page["dead_letters"]] == list(range(2061, 2101))

    fetched.clear()
    orders.query("UPDATE syncpoint_dead_letter SET error = 'KeyError: new' WHERE id IN (7, 8)")
    orders.query("DELETE FROM syncpoint_dead_letter WHERE id = 9")
    pages = await asyncio.gather(*(console.read_group(2129) for _ in range(5)))
    assert [each["count"] for each in pages[0]["errors"]["groups"][:2]] == [2097, 2]
    assert count_fetched(fetched, "version") <= 2 + 2 * dead_letters.MAX_ERROR_GROUPS
    assert count_fetched(fetched, "value") == 1  # the one that has moved up to the first page


async def test_viewers_share_reads_and_the_poller_reads_no_traceback(console, fetched, monkeypatch):
    monkeypatch.setattr(dead_letters, "ROWS_PER_SECOND", 0.001)
    await console.add(count=60)
    await console.read("/needs")
    assert count_fetched(fetched, "error") == count_fetched(fetched, "versions") == 0
    await console.read_group(60)
    fetched.clear()
    await console.read("/consumers")
    assert (count_fetched(fetched, "versions"), count_fetched(fetched, "error")) == (0, 51)

    joined = []
    share = dead_letters.ErrorIndex.share

    def note_and_share(*arguments):
        joined.append(arguments)
        return share(*arguments)

    monkeypatch.setattr(dead_letters.ErrorIndex, "share", note_and_share)
    fetched.clear()
    with psycopg.connect(console.orders.url) as holder:
        holder.execute("LOCK syncpoint_dead_letter")
        viewers = asyncio.gather(*(console.read("/consumers/dead-letter", id=1) for _ in range(5)))
        await until(lambda: len(joined) == 5)
    await viewers
    assert count_fetched(fetched, "error") == 1


async def test_discard_applies_only_to_the_unchanged_letters_of_its_preview(console, orders):
    await console.add(count=3)
    await console.add("other")
    error = (await console.read_group(4))["errors"]["groups"][0]["error"]
    assert (await console.post("discard", Role.OPERATOR, error=error)).status_code == 403
    assert (await console.post("retry", Role.READER, error=error)).status_code == 403
    preview = await console.post("discard", error=error)
    single = await console.post("discard", id=2)
    await console.add()
    orders.query("UPDATE syncpoint_dead_letter SET error = 'KeyError: new' WHERE id = 2")

    for response, status in [
        (await console.post("discard"), 400),
        (await console.post("discard", id=1, all=True), 400),
        (await console.post("discard", id=99), 404),
        (await console.post("discard", error=error, dry_run=False), 400),
        (await console.post("discard", error=error, dry_run=False, version="é"), 409),
        (await console.confirm("discard", preview, error=error, reason=""), 400),
        (await console.confirm("retry", preview, error=error), 409),
        (await console.confirm("discard", preview, all=True), 409),
        (await console.confirm("discard", single, id=2), 409),
    ]:
        assert response.status_code == status, response.text
    assert list(read_dead_letters(orders)) == [1, 2, 3, 4, 5]

    done = (await console.confirm("discard", preview, error=error)).json()
    assert (done["matching"], done["skipped"]) == (3, 1)
    assert list(read_dead_letters(orders)) == [2, 4, 5]
    outcome, start, *_ = entries = (await console.read("/audit", Role.READER))["entries"]
    assert (start["action"], start["reason"]) == ("discard-dead-letters", "fixed")
    assert outcome["targets"] == [f"{id}: {orders.topic}/0 at offset {id}" for id in (1, 3)]
    assert "no rate" not in str(entries) and error not in str(entries)


async def test_retry_is_shown_as_waiting_failed_and_done(console, orders, service):
    is_fixed = False

    async def handle(record):
        if not is_fixed:
            raise ValueError("still broken")
        await service.handle(record)

    await console.add()
    await console.retry(1)
    assert "no running member" in (await console.expect_retry(1, "waiting"))["retries"]["obstacle"]
    assert (await console.read_group(1))["retry_states"] == {"1": "waiting"}
    async with service.running(handle, attempts=1):
        assert (await console.expect_retry(1, "failed"))["letter"]["message"] == "still broken"
        assert "retry failed again" in (await console.get("/consumers/dead-letter", id=1)).text
        is_fixed = True
        await console.retry(1)
        await console.expect_retry(1, "done")
    assert orders.read_handled() == [1]
    assert "The retry has succeeded" in (await console.get("/consumers/dead-letter", id=1)).text
    assert "retry done" in (await console.get("/consumers")).text


async def test_retry_says_that_it_needs_a_migration_and_discard_works(console, orders):
    orders.query(f"DROP TABLE {REQUEST_TABLE}")
    await console.add()
    for path, query in (("/consumers", {}), ("/consumers/dead-letter", {"id": 1})):
        text = (await console.get(path, **query)).text
        assert "syncpoint outbox create" in text and "Retry …" not in text
    refused = await console.post("retry", id=1, include_superseded=True)
    assert refused.status_code == 409 and "outbox create" in refused.json()["next_step"]
    await console.confirm("discard", await console.post("discard", id=1), id=1)
    assert (await console.get("/consumers/dead-letter", id=1)).status_code == 404


async def test_locked_table_delays_only_its_own_pages(console, orders, monkeypatch):
    console.harness.context.health.unready_reason = ""
    await console.add()
    with psycopg.connect(orders.url) as holder:
        holder.execute("LOCK syncpoint_dead_letter")
        hung = asyncio.create_task(console.get("/consumers/dead-letter", id=1))
        await until(lambda: orders.query("SELECT pid FROM pg_locks WHERE NOT granted"))
        for path in ("/", "/needs", "/consumers"):
            assert (await console.clients[Role.OPERATOR].get(path)).status_code == 200
        monkeypatch.setattr(dead_letters, "READ_TIMEOUT", 0.1)  # timing: it never completes
        assert (await console.get("/api/v1/consumers")).status_code == 503
        monkeypatch.setattr(due, "READ_TIMEOUT", 0.1)  # timing: it never completes
        await console.measure()
        assert "dead letters of events could not be checked" in (await console.get("/needs")).text
    await hung
