"""A running member performs the retries that an operator requests, and stores their results."""

from __future__ import annotations

import asyncio
import json
import math
import signal
import sys
import threading

import pytest

from syncpoint import ConfigurationError
from syncpoint._operations.admin import consumer_actions
from syncpoint._operations.cli import main
from syncpoint.adapter import require_transaction
from syncpoint.coordinator.runtime import slot_waits
from syncpoint.kafka import Consumer
from syncpoint.participants.kafka.consumer import (
    dead_letters,
    requested_retries,
    retry_requests,
    retry_status,
)
from syncpoint.participants.kafka.consumer.retry_status import RetrySummary
from syncpoint.participants.kafka.outbox.consumer_tables import RETRY_REQUESTS
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.consuming.consumer_commands import (
    ConsumerCommands,
    add_dead_letters,
    read_dead_letters,
)
from tests.integration.kafka.consuming.retry_steps import (
    Polls,
    list_requests,
    read_states,
    request,
    summarize,
    until_obstacle,
    until_states,
)
from tests.support.coordinator.restricted_role import RestrictedDatabase
from tests.support.deadlines import expire
from tests.support.marks import long, long_except
from tests.support.participants.kafka.consuming import (
    CONSUMER_OPTIONS,
    INSERT_HANDLED,
    ConsumedTopic,
    ConsumingService,
)
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.waiting import PATIENCE, until

KILLED_MEMBER = f"""
import asyncio, os, signal, sys
from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.consumer.requested_retries import RequestedRetries
from syncpoint.participants.kafka.consumer.retry_requests import RetryRequests
from syncpoint.postgres import PostgreSQL

log, url, servers, topic, group, moment = sys.argv[1:]
database = PostgreSQL("shop", url)
events = Kafka("events", servers, mode="outbox", outbox=database)
shop = Coordinator(log, cluster="shop", participants=[database, events])

def kill_after(owner, name):
    method = getattr(owner, name)

    async def call_and_kill(*arguments):
        await method(*arguments)
        os.kill(os.getpid(), signal.SIGKILL)

    setattr(owner, name, call_and_kill)

async def handle(record):
    await (await database.connection()).execute({INSERT_HANDLED!r}, [int(record.value)])
    if moment == "in the handler" and record.value == b"1":
        os.kill(os.getpid(), signal.SIGKILL)

async def main():
    if moment == "before the commit":
        kill_after(RetryRequests, "mark_handled")
    elif moment == "after the commit":
        kill_after(RequestedRetries, "_commit")
    async with shop:
        await Consumer(shop, events, topic, group, group_instance_id="billing").run(handle)

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def polls(monkeypatch) -> Polls:
    monkeypatch.setattr(retry_status, "KAFKA_TIMEOUT", PATIENCE)
    return Polls(monkeypatch)


@pytest.fixture
def shell(orders, service, capsys, monkeypatch) -> ConsumerCommands:
    return ConsumerCommands(orders, capsys, monkeypatch)


@pytest.fixture
def run_without_app(orders, service, tmp_path, capsys, monkeypatch):
    """Run a command with a `syncpoint.toml`, and return its exit code and its JSON."""
    config = tmp_path / "syncpoint.toml"
    config.write_text(
        f'cluster = "shop"\nlog = "{orders.log}"\n'
        f'[participants.shop]\nkind = "postgresql"\nurl = "{orders.url}"\n'
        f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{orders.servers}"\n'
        'mode = "outbox"\noutbox = "shop"\n'
    )
    monkeypatch.setattr(consumer_actions, "OBSTACLE_PATIENCE", 0)
    monkeypatch.setattr(consumer_actions, "RESULT_PATIENCE", PATIENCE)

    async def run(*words):
        code = await asyncio.to_thread(main, [*map(str, words), "--json", "--config", str(config)])
        return code, json.loads(capsys.readouterr().out)

    return run


class HeldHandler:
    """Stores a record's number, and keeps its first transaction open until it is released."""

    def __init__(self, service: ConsumingService) -> None:
        self.service = service
        self.transactions = []
        self.released = asyncio.Event()

    async def __call__(self, record) -> None:
        await self.service.handle(record)
        self.transactions.append(require_transaction("the handler"))
        if len(self.transactions) == 1:
            await self.released.wait()


@pytest.mark.parametrize("blocking", [False, True])
async def test_member_handles_or_fails_each_request_once(orders, service, polls, blocking):
    errors = {2: ValueError("still wrong"), 3: ConfigurationError("stops a new record")}
    calls = []

    def check(record):
        calls.append(record.value)
        if record.value in errors:
            raise errors[record.value]

    async def handle(record):
        await service.handle(record)
        check(record)

    def handle_blocking(record):
        service.handle_blocking(record)
        check(record)

    add_dead_letters(orders, [1, 2, 3, 4])
    assert "no running member" in await request(service, 1, 2, 3)
    stored = orders.query("TABLE syncpoint_retry_request")
    await request(service, 1, 2, 3)
    assert orders.query("TABLE syncpoint_retry_request") == stored
    handler = handle_blocking if blocking else handle
    async with service.running(handler, blocking=blocking, value_deserializer=int):
        await until_states(service, {1: "handled", 2: "failed", 3: "failed"})
        await polls.wait()
        assert calls == [1, 2, 3] and orders.read_handled() == [1]
        assert read_dead_letters(orders) == {
            2: "ValueError",
            3: "ConfigurationError",
            4: "KeyError",
        }
        assert await summarize(service) == RetrySummary(handled=1, failed=2)
        del errors[2]
        assert "may wait" not in await request(service, 2)
        await until_states(service, {2: "handled"})
    assert orders.read_handled() == [1, 2]


async def test_command_without_app_reports_each_result(orders, service, polls, run_without_app):
    async def handle(record):
        await service.handle(record)
        if record.offset == 3:
            raise ValueError

    async def retry(*more):
        code, told = await run_without_app(
            "consumers", "retry", orders.group, *more, "--reason=x", "--yes"
        )
        return code, [told[key] for key in ("done", "failed", "waiting")], told["told"]

    add_dead_letters(orders, [1, 2, 3])
    assert (await retry("--all", "--dry-run"))[0] == 0 and list_requests(orders) == {}
    code, counts, message = await retry(1)
    assert (code, counts) == (3, [0, 0, 1]) and "no running member" in message
    async with service.running(handle):
        await until_states(service, {1: "handled"})
        assert (await retry(2))[:2] == (0, [1, 0, 0])
        assert (await retry("--all"))[:2] == (3, [0, 1, 0])
    assert orders.read_handled() == [1, 2]
    _, (outcome, *_) = await run_without_app("audit", "list")
    assert [target.partition(":")[0] for target in outcome["targets"]] == ["3"]
    assert "1 failed again" in outcome["outcome"]
    orders.query("DROP TABLE syncpoint_retry_request")
    code, _, message = await retry(3)
    assert code == 4 and "syncpoint outbox create events" in message


async def test_member_notices_table_and_grant_without_errors(stock_server, broker, tmp_path, polls):
    server = stock_server.start()
    app = RestrictedDatabase(server, tmp_path)
    orders = ConsumedTopic(broker, app.admin_url)
    orders.query(
        f"DROP TABLE syncpoint_retry_request; GRANT USAGE ON SCHEMA public TO {app.role};"
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {app.role};"
        f"GRANT ALL ON handled_id_seq TO {app.role}"
    )
    add_dead_letters(orders, [1])
    member = ConsumingService(orders, PostgreSQL("shop", app.url), log="memory:")
    server_log = server._directory / "log"
    logged = len(server_log.read_bytes())
    async with member, member.running():
        await polls.wait()
        assert "does not exist" in (await summarize(member)).refusal
        assert await read_states(member, 1) == {}
        await orders.produce([2])
        await orders.expect([2])
        orders.query(RETRY_REQUESTS.create_sql)
        async with ConsumingService(orders) as operator:
            await request(operator)
        await polls.wait()
        assert "may not use" in (await summarize(member)).refusal
        await orders.produce([3])
        await orders.expect([2, 3])
        assert list_requests(orders) == {1: "waiting"}
        orders.query(RETRY_REQUESTS.grant_script(app.role))
        await until_states(member, {1: "handled"})
    assert b"syncpoint_retry_request" not in server_log.read_bytes()[logged:]


# Simultaneous retries and kills.


async def overlap_two_members(orders, service, polls):
    """Move the partition to another member, while the first one is in the midst of the retry."""
    held = HeldHandler(service)
    add_dead_letters(orders, [1])
    await request(service)
    async with service.running(held, client_id="b"), ConsumingService(orders) as other:
        await until(lambda: held.transactions)
        async with other.running(client_id="a"):  # the assignor prefers the first member id
            await until_states(service, {1: "handled"})
            held.released.set()
            await until(lambda: held.transactions[0].has_ended)
    assert orders.read_handled() == [1], "stored twice"
    assert list_requests(orders) == {1: "handled"}


async def test_two_members_store_one_effect(orders, service, polls):
    await overlap_two_members(orders, service, polls)


@pytest.mark.long
async def test_planted_bug_retry_ignores_the_deleted_row(orders, service, polls, monkeypatch):
    async def delete_unchecked(letters, transaction, letter_id, padding):
        await letters._database.write(transaction, dead_letters._DELETE, *letters._key, letter_id)

    monkeypatch.setattr(dead_letters.DeadLetters, "delete_handled", delete_unchecked)
    with pytest.raises(AssertionError, match="stored twice"):
        await overlap_two_members(orders, service, polls)


@pytest.mark.parametrize("rival", ["retry", long("discard")])
async def test_member_and_command_store_one_effect(orders, service, shell, caplog, rival):
    held = HeldHandler(service)
    add_dead_letters(orders, [1])
    await request(service)
    async with service.running(held):
        await until(lambda: held.transactions)
        assert await shell.change(rival, 1) == 0
        assert await summarize(service) == RetrySummary() and await read_states(service, 1) == {}
        held.released.set()
        await until(lambda: not list_requests(orders))
    assert orders.read_handled() == ([1] if rival == "retry" else [])
    assert "will retry dead letter" not in caplog.text


async def run_member(orders, moment, is_finished=lambda: False):
    """Run a member's process until it ends or `is_finished`. Return any exit code of its own."""
    arguments = orders.log, orders.url, orders.servers, orders.topic, orders.group, moment
    member = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED_MEMBER, *arguments)
    try:
        await until(lambda: member.returncode is not None or is_finished())
        return member.returncode
    finally:
        if member.returncode is None:
            member.kill()
            await member.wait()


@pytest.mark.parametrize("moment", ["before the commit", long("after the commit")])
async def test_kill_during_retry_stores_one_effect(orders, service, polls, moment):
    add_dead_letters(orders, [1])
    await request(service)
    assert await run_member(orders, moment) == -signal.SIGKILL
    assert list_requests(orders) == {1: "waiting" if moment.startswith("before") else "handled"}
    async with service.running(group_instance_id="billing"):
        await polls.wait()
        await until_states(service, {1: "handled"})
    assert orders.read_handled() == [1]


@pytest.mark.long
async def test_retry_that_kills_each_member_fails(orders, service):
    def is_finished():
        return list_requests(orders) == {1: "failed", 2: "handled"}

    add_dead_letters(orders, [1, 2])
    await request(service)
    codes = [await run_member(orders, "in the handler", is_finished) for _ in range(3)]
    assert codes == [-signal.SIGKILL] * 3
    assert await run_member(orders, "in the handler", is_finished) is None
    assert (orders.read_handled(), list(read_dead_letters(orders))) == ([2], [1])


# Interruptions.


async def test_retry_fails_after_three_timeouts_but_any_outages(orders, service, monkeypatch):
    monkeypatch.setattr(requested_retries, "INITIAL_RECORD_BACKOFF", 0.001)
    faults = ["timeout", *["outage"] * 4, "timeout", "timeout"]

    async def handle(record):
        await service.handle(record)
        match faults.pop(0) if faults else None:
            case "outage":
                raise ConnectionRefusedError
            case "timeout":
                expire(require_transaction("handle()"))
                await asyncio.Event().wait()

    add_dead_letters(orders, [1])
    await request(service)
    async with service.running(handle):
        await until(lambda: list_requests(orders) != {1: "waiting"})
        assert (list_requests(orders), faults) == ({1: "failed"}, [])
        ((error,),) = orders.query("SELECT error FROM syncpoint_dead_letter")
        assert "3 attempts of the retry have timed out" in error
        await request(service)
        await until_states(service, {1: "handled"})
    assert orders.read_handled() == [1]


async def test_timeouts_while_waiting_for_a_slot_do_not_fail_a_retry(orders, service, monkeypatch):
    monkeypatch.setattr(requested_retries, "INITIAL_RECORD_BACKOFF", 0.001)
    monkeypatch.setattr(slot_waits, "MIN_WAITED_FRACTION", 0)
    limiter = service.coordinator._require_engine().limiter
    attempts = []

    async def handle(record):
        attempts.append(require_transaction("handle()"))
        if len(attempts) <= requested_retries.MAX_UNFINISHED_ATTEMPTS:
            limiter.max_slots = 1
            slot = await limiter.acquire("request", math.inf)
            asyncio.get_running_loop().call_soon(expire, attempts[-1])
            try:
                await attempts[-1].admit()
            finally:
                slot.release()
        await service.handle(record)

    add_dead_letters(orders, [1])
    await request(service)
    async with service.running(handle):
        await until(lambda: list_requests(orders) != {1: "waiting"})
    assert orders.read_handled() == [1]


@pytest.mark.parametrize("cause", long_except(["database", "service", "deadline"], "database"))
async def test_outage_leaves_request_waiting_behind_the_others(orders, service, monkeypatch, cause):
    monkeypatch.setattr(requested_retries, "MAX_UNFINISHED_ATTEMPTS", math.inf)
    is_broken = True

    async def handle(record):
        await service.handle(record)
        if record.offset == 1 and is_broken:
            if cause == "service":
                raise RuntimeError("cannot bill") from ConnectionRefusedError()
            if cause == "deadline":
                expire(require_transaction("handle()"))
                await asyncio.Event().wait()
            connection = await service.database.connection()
            await connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    add_dead_letters(orders, [1, 2])
    await request(service)
    async with service.running(handle):
        await until_states(service, {1: "waiting", 2: "handled"})
        assert read_dead_letters(orders) == {1: "KeyError"}
        is_broken = False
        await until_states(service, {1: "handled"})
    assert orders.read_handled() == [2, 1]


@pytest.mark.long
async def test_cancelled_task_in_handler_fails_the_retry(orders, service):
    async def handle(record):
        raise asyncio.CancelledError

    add_dead_letters(orders, [1])
    await request(service)
    async with service.running(handle):
        await until_states(service, {1: "failed"})


@pytest.mark.long
async def test_error_that_replaces_cancellation_leaves_request_waiting(orders, service):
    held = HeldHandler(service)

    async def handle(record):
        try:
            await held(record)
        finally:
            raise RuntimeError("the cleanup has failed")

    add_dead_letters(orders, [1, 2])
    await request(service)
    async with service.running(handle):
        await until(lambda: held.transactions)
    assert list_requests(orders) == {1: "waiting", 2: "waiting"} and len(held.transactions) == 1


async def test_hung_retry_is_reported_and_does_not_delay_a_stop(
    orders, service, caplog, monkeypatch
):
    monkeypatch.setattr(requested_retries, "CHECK_INTERVAL", 0.01)
    transactions = []
    released = threading.Event()

    def hang(record):
        service.handle_blocking(record)
        transactions.append(require_transaction("hang()", blocking=True))
        released.wait()

    add_dead_letters(orders, [1])
    await request(service)
    try:
        async with service.running(hang, blocking=True):
            await until(lambda: transactions)
            expire(transactions[0])
            await until(lambda: "still runs after its timeout" in caplog.text)
    finally:
        released.set()
    assert (list_requests(orders), orders.read_handled()) == ({1: "waiting"}, [])


@pytest.mark.long
async def test_drain_finishes_the_running_retry_and_starts_no_other(orders, service):
    held = HeldHandler(service)
    add_dead_letters(orders, [1, 2])
    await request(service)
    async with service.running(held) as consumer:
        await until(lambda: held.transactions)
        draining = asyncio.create_task(consumer._drain())
        await asyncio.sleep(0)
        assert not draining.done()
        held.released.set()
        await draining
    assert list_requests(orders) == {1: "handled", 2: "waiting"}


async def test_backlog_takes_turns_with_new_records(orders, service, monkeypatch):
    monkeypatch.setattr(requested_retries, "TURN_SECONDS", 0.1)
    running = set()
    overlaps = []

    async def handle(record):
        overlaps.extend(running)
        running.add(record.offset)
        await service.handle(record)
        running.remove(record.offset)
        if int(record.value) > 0 and -1 not in orders.read_handled():
            await asyncio.sleep(0.05)  # timing: the backlog outlasts the test's patience

    add_dead_letters(orders, range(1, 3001))
    await request(service)
    async with service.running(handle):
        await until(orders.read_handled)
        await orders.produce([-1])
        await until(lambda: -1 in orders.read_handled())
    assert orders.read_handled().index(-1) < 2999 and not overlaps


# Which member, and why none.


@pytest.mark.long
async def test_each_member_takes_its_partitions_and_one_the_missing(broker, stock_database, polls):
    orders = ConsumedTopic(broker, stock_database, partitions=2)
    seen = {"a": [], "b": []}

    def remember(name):
        async def handle(record):
            seen[name].append(record.partition)

        return handle

    add_dead_letters(orders, [1, 2, 3])
    orders.query("UPDATE syncpoint_dead_letter SET partition = id - 1")
    async with (
        ConsumingService(orders) as service,
        service.running(remember("a"), client_id="a") as first,
        service.running(remember("b"), client_id="b") as second,
    ):
        await until(lambda: len(first._assignments) == len(second._assignments) == 1)
        await request(service)
        await until_states(service, dict.fromkeys([1, 2, 3], "handled"))
    assert seen == {"a": [0, 2], "b": [1]}


@pytest.mark.long
async def test_member_retries_records_of_a_topic_that_no_longer_exists(orders, service):
    add_dead_letters(orders, [1])
    orders.query("UPDATE syncpoint_dead_letter SET topic = 'deleted'")
    await request(service)
    topics = [orders.topic, "deleted"]
    consumer = Consumer(
        service.coordinator, service.events, topics, orders.group, **CONSUMER_OPTIONS
    )
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(consumer.run(service.handle))
        await until_states(service, {1: "handled"})
        running.cancel()


async def test_summary_says_why_requests_wait(orders, service, monkeypatch):
    held = HeldHandler(service)
    add_dead_letters(orders, [1, 2])
    orders.query("UPDATE syncpoint_dead_letter SET topic = 'dropped' WHERE id = 2")
    await request(service)
    await until_obstacle(service, "no running member: start one")
    async with service.running(held):
        await until_obstacle(service, "no running member subscribes to dropped")
        orders.query("DELETE FROM syncpoint_dead_letter WHERE id = 2")
        monkeypatch.setattr(retry_status, "STALL_SECONDS", 10 * PATIENCE)
        assert await summarize(service) == RetrySummary(waiting=1)
        orders.query("UPDATE syncpoint_retry_request SET changed_at = now() - interval '1 day'")
        await until_obstacle(service, "have finished no retry")
    orders.servers = UNREACHABLE_BROKER
    monkeypatch.setattr(retry_status, "KAFKA_TIMEOUT", 0.1)
    await until_obstacle(ConsumingService(orders), "Kafka did not name the group's members")


async def test_old_results_are_purged_in_pages(orders, service, monkeypatch):
    monkeypatch.setattr(requested_retries, "SEARCH_INTERVAL", 0)
    count = retry_requests.PURGED_ROWS + 2
    add_dead_letters(orders, [count + 1])
    orders.query("UPDATE syncpoint_dead_letter SET topic = 'dropped'")
    await request(service)
    orders.query(
        f"INSERT INTO syncpoint_retry_request SELECT 'events', '{orders.group}', n, '', 0, "
        f"(ARRAY['handled', 'failed'])[n % 2 + 1] FROM generate_series(1, {count}) AS n;"
        "UPDATE syncpoint_retry_request SET changed_at = now() - interval '61 minutes' "
        "WHERE letter_id <> 2"
    )
    async with service.running():
        await until(lambda: list_requests(orders) == {2: "handled", count + 1: "waiting"})


@pytest.mark.long
@pytest.mark.parametrize("has_table", [True, False])
async def test_removal_of_group_deletes_its_requests(orders, service, shell, has_table):
    add_dead_letters(orders, [1, 2])
    await request(service, 1)
    await orders.produce([0])
    async with service.running():
        await until(lambda: len(orders.read_handled()) == 2)
    await request(service, 2)
    if not has_table:
        orders.query("DROP TABLE syncpoint_retry_request")
    assert await shell.change("discard", 2) == await shell.change("remove") == 0
    assert not has_table or orders.query("TABLE syncpoint_retry_request") == []


@pytest.mark.long
async def test_group_name_may_have_any_character(orders, service):
    add_dead_letters(orders, [1])
    orders.group += " o'neil\\ %s {} \u00e9"
    orders.query(f"UPDATE syncpoint_dead_letter SET group_id = $${orders.group}$$")
    await request(service)
    async with service.running():
        await until_states(service, {1: "handled"})
