"""Features that need PostgreSQL, and missing extras, are rejected before anything connects."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL

URL = "mysql://app:hunter2@db3.invalid/stock"


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "memory:"\n[participants.stock]\nkind = "mysql"\nurl = "{URL}"\n'
    )
    return path


def test_from_config_builds_mysql_participant(config):
    config.write_text(config.read_text() + 'pool_size = "3"\n')
    assert Coordinator.from_config(config).participant("stock", MySQL).at_once == 3


def test_barrier_in_mysql_is_rejected():
    stock = MySQL("stock", URL)
    sagas = Sagas(Coordinator("memory:", cluster="shop", participants=[stock]))

    @sagas.step(barrier=stock, harmless=True)
    async def reserve() -> None: ...

    with pytest.raises(
        ConfigurationError, match=r"Only PostgreSQL has barriers.*transactional=True"
    ):
        asyncio.run(sagas._runtime.open())


def test_fence_in_mysql_is_rejected():
    stock = MySQL("stock", URL)
    for api in (stock, stock.blocking):
        for method in (api.connection, api.session, partial(api.enlist, object())):
            with pytest.raises(ConfigurationError, match="cannot check fencing tokens"):
                method(lock=object())


def test_outbox_in_mysql_is_rejected():
    stock = MySQL("stock", URL)
    with pytest.raises(ConfigurationError, match=r"<MySQL.*give a PostgreSQL participant"):
        Kafka("events", "kafka.invalid:9092", mode="outbox", outbox=stock)
    events = Kafka("events", "kafka.invalid:9092", mode="outbox", outbox="stock")
    with pytest.raises(ConfigurationError, match=r"is a MySQL.*outbox: name a PostgreSQL"):
        Coordinator("memory:", cluster="shop", participants=[stock, events])


@pytest.mark.parametrize(
    ("group", "message"),
    [
        ("barrier", "is a MySQL, which has no barriers"),
        ("locks", "is a MySQL, which does not check fencing tokens"),
        ("outbox", "has no outbox"),
    ],
)
def test_create_command_rejects_mysql(config, capsys, group, message):
    assert main([group, "create", "stock", "--config", str(config)]) == 2
    assert message in capsys.readouterr().err
