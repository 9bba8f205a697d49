"""Direct rounds publish each row once and in order, through crashes, pauses and restores."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import time
from contextlib import asynccontextmanager, contextmanager
from itertools import product
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest

from syncpoint import ConfigurationError
from syncpoint.participants.kafka.relay import direct, direct_protocol
from syncpoint.participants.kafka.relay.direct_protocol import IntentStatus, RoundProducer, Step
from tests.integration.backup.deployment import run_tool
from tests.support.marks import long, long_except
from tests.support.participants.kafka.billing import publish
from tests.support.participants.kafka.commands import running_command
from tests.support.participants.kafka.direct import (
    INTENT,
    HeldStep,
    insert_rows,
    running_direct_relay,
)
from tests.support.participants.kafka.direct_audit import COUNT_PUBLISHED, DIRECT_AUDIT
from tests.support.participants.kafka.direct_timing import without_time_limits
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    until_published,
)
from tests.support.participants.kafka.proxy import KafkaProxy
from tests.support.participants.kafka.relay_process import RelayCrashPlan
from tests.support.participants.kafka.sending import open_cluster
from tests.support.servers.kafka import new_topic, read_committed, read_visible, read_written
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until

pytestmark = pytest.mark.kafka4

SIDES = ("before", "after")
SUCCESSORS = ("direct", "ordinary", "once")
# The third round reuses an id, whose state still shows the first round's commit.
ROUND_POINTS = [
    *product(map(":".join, product(("create_producer", "skip_epoch"), SIDES)), (1,)),
    *product(map(":".join, product(("claim", "write", "commit"), SIDES)), (1, 3)),
]
RESOLVING_STEPS = {
    "confirm_intent": "commit:after",
    "describe": "commit:after",
    "abort": "commit:before",
    "delete_intent": "commit:before",
    "delete_rows": "commit:after",
}
"""Each with a failpoint of the owner that leads to it."""
SAMPLE = [("write:before", 3, "once"), ("commit:before", 1, "direct")]


class OutboxSite:
    """A database with an outbox, its topic, and the values that were inserted."""

    def __init__(self, database, brokers, directory, relays):
        self.database = create_outbox_table(database)
        self.servers = brokers.bootstrap_servers
        self.topic = new_topic(brokers)
        self.log = f"sqlite:///{directory}/log.db"
        self.count = 0
        self._directory = directory
        self._relays = relays

    def shop(self, *, is_direct=True):
        return Shop(self.database, self.servers, log=self.log, direct_rounds=is_direct)

    @asynccontextmanager
    async def running(self, *, is_direct=True):
        shop = self.shop(is_direct=is_direct)
        async with shop.coordinator, running_direct_relay(shop) as relay:
            yield relay

    def insert(self):
        self.count += 1
        insert_rows(self.database, self.topic, [self.count])

    async def publish_next(self):
        self.insert()
        await until_published(self.database)

    async def publish_directly(self, relay):
        """Insert rows one by one, until a direct round of this relay has published one."""
        before = relay.direct_rows

        async def has_direct_round():
            await self.publish_next()
            return relay.direct_rows > before

        await until(has_direct_round)

    async def once(self):
        shop = self.shop(is_direct=False)
        async with shop.coordinator:
            return await shop.relay().once()

    def kill_owner(self, point, round_number=1, **options):
        self._kill(point, occurrence=round_number, kind="direct", topic=self.topic, **options)
        self.count = 2 * round_number

    def kill_resolver(self, point):
        self._kill(point)

    def _kill(self, point, **options):
        place = {"database": self.database, "servers": self.servers, "log": self.log}
        self._relays.kill(RelayCrashPlan(**place, point=point, **options))

    async def finish(self, successor="once"):
        """Have a successor publish the remaining rows and a new one, and check the topic."""
        self.insert()
        if successor == "once":
            await self.once()
        else:
            async with self.running(is_direct=successor == "direct") as relay:
                await until_published(self.database)
                if successor == "direct":
                    await self.publish_directly(relay)
        await self.check()

    async def check(self):
        assert rows(self.database) == []
        sent = [("key", value) for value in range(1, self.count + 1)]
        await check_exactly_once(self.servers, self.topic, sent)

    async def read_values(self):
        return [int(record.value) for record in await read_committed(self.servers, self.topic)]

    def find_producer(self):
        ((key,),) = query(self.database, INTENT)
        return RoundProducer.decode(key)

    async def describe(self, producer):
        async with open_cluster(self.servers) as cluster:
            return await cluster.describe(producer.transactional_id)

    async def lose_outcome(self, producer, cause):
        if cause == "initialized":
            async with open_cluster(self.servers) as cluster:
                await cluster.init_producer_id(producer.transactional_id, 60_000)
            return

        async def is_forgotten():
            return await self.describe(producer) is None

        await until(is_forgotten)

    def write_config(self, *lines):
        path = self._directory / "syncpoint.toml"
        path.write_text(
            f'cluster = "shop"\nlog = "{self.log}"\n'
            f'[participants.ledger]\nkind = "postgresql"\nurl = "{self.database}"\n'
            f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{self.servers}"\n'
            'mode = "outbox"\noutbox = "ledger"\n' + "\n".join(lines)
        )
        return path


@pytest.fixture(autouse=True)
def no_time_limits():
    with without_time_limits():
        yield


@pytest.fixture(scope="module")
def forgetful_broker():
    """A second cluster. It soon forgets idle ids, and looks for timeouts as by default."""
    settings = {
        "transactional.id.expiration.ms": "8000",
        "transaction.remove.expired.transaction.cleanup.interval.ms": "500",
    }
    with VersionedBrokers(settings=settings) as brokers:
        yield brokers


@pytest.fixture
def new_site(stock_server, tmp_path, relays):
    return lambda brokers: OutboxSite(new_database(stock_server), brokers, tmp_path, relays)


@pytest.fixture
def site(stock_database, broker, tmp_path, relays):
    return OutboxSite(stock_database, broker, tmp_path, relays)


# Crashes.


@pytest.mark.parametrize(
    ("point", "round_number", "successor"),
    [
        case if case in SAMPLE else long(*case)
        for case in ((*crash, successor) for crash in ROUND_POINTS for successor in SUCCESSORS)
    ],
)
async def test_killed_owner_leaves_each_row_once(site, point, round_number, successor):
    site.kill_owner(point, round_number)
    await site.finish(successor)


@pytest.mark.long
@pytest.mark.parametrize("successor", SUCCESSORS)
@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("step", RESOLVING_STEPS)
async def test_killed_resolver_leaves_each_row_once(site, step, side, successor):
    site.kill_owner(RESOLVING_STEPS[step], 3)
    site.kill_resolver(f"{step}:{side}")
    await site.finish(successor)


def test_crash_matrix_has_every_step():
    in_round = {point.partition(":")[0] for point, _ in ROUND_POINTS}
    assert {*in_round, *RESOLVING_STEPS, "confirm_restore"} == {step.name.lower() for step in Step}


@pytest.mark.parametrize(
    ("point", "status", "step", "message"),
    [
        ("commit:after", IntentStatus.COMMITTED, Step.DELETE_INTENT, "doubled"),
        long("write:before", IntentStatus.UNDECIDED, Step.DELETE_ROWS, "lost"),
    ],
)
async def test_planted_wrong_conclusion_is_detected(site, point, status, step, message):
    site.kill_owner(point)
    with (
        patch.dict(direct_protocol._AFTER_DESCRIBE, {status: step}),
        pytest.raises(AssertionError, match=message),
    ):
        await site.finish()


@pytest.mark.long
async def test_brokers_unblock_readers_after_the_only_relay_has_died(new_site, forgetful_broker):
    site = new_site(forgetful_broker)
    site.kill_owner("commit:before", has_real_timeout=True)
    died_at = time.monotonic()
    assert (await site.describe(site.find_producer())).timeout_ms < 2100
    await publish(site.servers, site.topic, ["0"])
    (record,) = await until(lambda: read_visible(site.servers, site.topic))
    print(f"a reader passed the open transaction after {time.monotonic() - died_at:.1f} s")
    assert (record.value, len(await read_written(site.servers, site.topic))) == (b"0", 3)
    assert await site.once() == 2
    assert await site.read_values() == [0, 1, 2]


# Pauses.


async def pause_and_resume_owner(site, monkeypatch, step, successor):
    async with site.running() as owner:
        if step != "create_producer":
            for _ in range(2):
                await site.publish_directly(owner)
        held = HeldStep(monkeypatch, "commit" if step == "claim" else step)
        site.insert()
        await held.reached.wait()
        if step == "claim":  # the one that is to delete a committed round
            committing, held = held, HeldStep(monkeypatch, step)
            committing.release()
            await held.reached.wait()
        await site.finish(successor)
        site.insert()
        held.release()
        await site.publish_directly(owner)
    await site.check()


@pytest.mark.parametrize("successor", long_except(SUCCESSORS, "once"))
@pytest.mark.parametrize(
    "step", long_except(["create_producer", "claim", "write", "commit"], "write", "commit")
)
async def test_paused_owner_resumes_without_effect(site, monkeypatch, step, successor):
    await pause_and_resume_owner(site, monkeypatch, step, successor)


@pytest.mark.long
async def test_planted_missing_fence_is_detected(site, monkeypatch):
    monkeypatch.setitem(direct_protocol._AFTER_DESCRIBE, IntentStatus.UNDECIDED, Step.DELETE_INTENT)
    with pytest.raises(AssertionError, match="doubled"):
        await pause_and_resume_owner(site, monkeypatch, "write", "once")


@pytest.mark.long
@pytest.mark.parametrize("step", RESOLVING_STEPS)
async def test_paused_resolver_leaves_a_later_intent_alone(site, monkeypatch, step):
    site.kill_owner(RESOLVING_STEPS[step])
    held = HeldStep(monkeypatch, step)
    paused = asyncio.create_task(site.once())
    await held.reached.wait()
    await site.finish()
    async with site.running() as relay:
        committing = HeldStep(monkeypatch, "commit")
        site.insert()
        await committing.reached.wait()
        held.release()
        await paused
        committing.release()
        await site.publish_directly(relay)
    await site.check()


@pytest.mark.long
async def test_owner_commits_between_a_resolvers_describe_and_abort(site, monkeypatch):
    async with site.running() as owner:
        committing = HeldStep(monkeypatch, "commit")
        site.insert()
        await committing.reached.wait()
        aborting = HeldStep(monkeypatch, "abort")
        resolver = asyncio.create_task(site.once())
        await aborting.reached.wait()
        deleting = HeldStep(monkeypatch, "claim")
        committing.release()
        await deleting.reached.wait()
        aborting.release()
        assert await resolver == 0
        deleting.release()
        await site.publish_directly(owner)
    await site.check()


# Restored backups.


@contextmanager
def without_sessions(server, name):
    query(server.url(), f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    end = f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{name}'"
    query(server.url(), end)
    yield
    query(server.url(), f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")


def copy_database(server, url, method, directory):
    """Return the URL of a copy of the database."""
    source, target = urlsplit(url).path[1:], f"copy_{secrets.token_hex(4)}"
    if method == "template":
        with without_sessions(server, source):
            query(server.url(), f"CREATE DATABASE {target} TEMPLATE {source}")
    else:
        run_tool(server, "pg_dump", "-Fc", "-f", directory / "dump", url)
        run_tool(server, "pg_restore", "-d", server.create_database(target), directory / "dump")
    return server.url(target)


@pytest.mark.parametrize("method", long_except(["dump", "template"], "dump"))
async def test_restored_intent_whose_id_has_moved_on_is_published_again(
    new_site, broker, stock_server, tmp_path, monkeypatch, method
):
    site = new_site(broker)
    async with site.running() as relay:
        held = HeldStep(monkeypatch, "commit")
        site.insert()
        await held.reached.wait()
        producer = site.find_producer()
        copy = await asyncio.to_thread(copy_database, stock_server, site.database, method, tmp_path)
        held.release()
        await until_published(site.database)

        async def has_moved_on():
            await site.publish_directly(relay)
            return (await site.describe(producer)).producer.epoch > producer.epoch + 1

        await until(has_moved_on)
    site.database = copy
    assert await site.once() == 1
    assert (rows(copy), await site.read_values()) == ([], [*range(1, site.count + 1), 1])


@pytest.mark.long
@pytest.mark.parametrize("method", ["dump", "dump in place", "template"])
@pytest.mark.parametrize("cause", ["initialized", "expired", "other cluster"])
async def test_restored_intent_with_unknown_id_needs_no_operator(
    new_site, broker, forgetful_broker, stock_server, tmp_path, method, cause
):
    site = new_site(forgetful_broker if cause == "expired" else broker)
    site.kill_owner("commit:after")
    if method == "dump in place":
        run_tool(stock_server, "pg_dump", "-Fc", "-f", tmp_path / "dump", site.database)
        run_tool(stock_server, "pg_restore", "--clean", "-d", site.database, tmp_path / "dump")
    else:
        site.database = copy_database(stock_server, site.database, method, tmp_path)
    if cause == "other cluster":
        site.servers = forgetful_broker.bootstrap_servers
        forgetful_broker.create_topic(site.topic)
    else:
        await site.lose_outcome(site.find_producer(), cause)
    for side in SIDES:
        site.kill_resolver(f"confirm_restore:{side}")
    assert await site.once() == 2
    assert rows(site.database) == []
    assert await site.read_values() == ([1, 2] if cause == "other cluster" else [1, 2, 1, 2])


@pytest.mark.parametrize(
    ("cause", "point"),
    [
        ("initialized", "commit:after"),
        long("initialized", "commit:before"),
        long("expired", "commit:after"),
        long("expired", "write:before"),
    ],
)
async def test_intent_with_unknown_id_stops_the_relay_until_the_fix(
    new_site, request, cause, point
):
    site = new_site(request.getfixturevalue("forgetful_broker" if cause == "expired" else "broker"))
    site.kill_owner(point)
    await site.lose_outcome(site.find_producer(), cause)
    query(site.database, f"VACUUM (FULL, FREEZE) {TABLE}")  # must not look like a restore
    site.insert()
    with pytest.raises(ConfigurationError, match="unknown whether it was published") as raised:
        await site.once()
    assert rows(site.database) == [0, 1, 2, 3]
    statement, ids = re.search(r"run (DELETE .*)\. The rows are: (.*)", str(raised.value)).groups()
    if await site.read_values():
        query(site.database, f"DELETE FROM {TABLE} WHERE id IN ({ids})")
    query(site.database, statement)
    await site.finish()


# Other releases, commands and brokers.


@pytest.mark.parametrize(
    "command", [("outbox", "relay", "events"), long(("worker", "--relay"))], ids=" ".join
)
async def test_commands_take_the_option_from_the_configuration_file(new_site, broker, command):
    site = new_site(broker)
    query(site.database, DIRECT_AUDIT)

    async def has_direct_round():
        assert relay.process.returncode is None, relay.output
        await site.publish_next()
        return query(site.database, COUNT_PUBLISHED)[0][0]

    async with running_command(site.write_config("direct_rounds = true"), *command) as relay:
        await until(has_direct_round)
        await relay.stop()
    await site.check()


@pytest.mark.parametrize("version", ["hidden", long("3.9")])
async def test_older_brokers_get_a_warning_and_ordinary_rounds(
    new_site, broker, new_brokers, caplog, monkeypatch, version
):
    monkeypatch.setattr(direct, "INITIAL_PAUSE", direct.MAX_PAUSE)
    brokers = broker if version == "hidden" else new_brokers(version=version)
    site = new_site(brokers)
    async with KafkaProxy(brokers[0].port, allows_pooling=False).running() as proxy:
        servers = proxy.address if version == "hidden" else site.servers
        shop = Shop(site.database, servers, log=site.log, direct_rounds=True)
        async with shop.coordinator, running_direct_relay(shop) as relay:
            for _ in range(2):
                await site.publish_next()
    warnings = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert any("direct_rounds needs brokers with transaction.version=2" in w for w in warnings)
    assert relay.direct_rows == 0
    await site.check()
