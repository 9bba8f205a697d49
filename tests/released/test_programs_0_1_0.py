"""Programs written for 0.1.0 run unchanged on the present code; each asserts its own results."""

from __future__ import annotations

from pathlib import Path

import pytest

from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.released.versions import RELEASE_0_1_0, run
from tests.support.marks import long
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import new_database

PROGRAMS = RELEASE_0_1_0 / "programs"
PYTEST = ("-m", "pytest", "-q", "-c", "/dev/null", "--rootdir", ".", "-o", "asyncio_mode=auto")


@pytest.fixture
def databases(postgres_server: EmbeddedServer, tmp_path: Path) -> dict[str, str]:
    return {
        "ACCOUNTS_URL": new_database(postgres_server),
        "LEDGER_URL": new_database(postgres_server),
        "SYNCPOINT_LOG": f"sqlite:///{tmp_path}/log.db",
    }


@pytest.mark.parametrize("program", ["transactions", long("threads"), "orders", "services"])
def test_database_programs(
    program: str, present: Path, databases: dict[str, str], tmp_path: Path
) -> None:
    assert "done" in run(present, PROGRAMS / f"{program}.py", cwd=tmp_path, variables=databases)


@pytest.mark.parametrize("program", ["messages", long("commands")])
def test_kafka_programs(
    program: str, present: Path, databases: dict[str, str], broker: Brokers, tmp_path: Path
) -> None:
    topics = {"TOPIC": new_topic(broker), "TOPIC_DONE": new_topic(broker)}
    variables = {**databases, **topics, "KAFKA_SERVERS": broker.bootstrap_servers}
    assert "done" in run(present, PROGRAMS / f"{program}.py", cwd=tmp_path, variables=variables)


async def test_outbox_of_0_1_0_is_relayed(
    v0_1_0: Path, present: Path, databases: dict[str, str], broker: Brokers, tmp_path: Path
) -> None:
    topic = new_topic(broker)
    variables = {**databases, "TOPIC": topic, "KAFKA_SERVERS": broker.bootstrap_servers}
    command = ("-m", "coordinator", "outbox")
    app = ("events", "--app", "outbox:coordinator")
    run(v0_1_0, *command, "create", *app, cwd=tmp_path, variables=variables)
    run(v0_1_0, PROGRAMS / "outbox.py", cwd=tmp_path, variables=variables)
    run(present, *command, "relay", *app, "--once", cwd=tmp_path, variables=variables)
    (record,) = await read_committed(broker.bootstrap_servers, topic)
    assert (record.key, record.value) == (b"key", b"left")
    assert ("kind", b"order") in record.headers


def test_service_test_suite(present: Path, tmp_path: Path) -> None:
    assert "7 passed" in run(present, *PYTEST, PROGRAMS / "service_tests.py", cwd=tmp_path)
