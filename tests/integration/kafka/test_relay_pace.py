"""Cheap rounds follow each other without a wait, unless their keys could fill the log."""

from __future__ import annotations

import secrets
from math import inf

import pytest

from syncpoint.participants.kafka.relay import pace
from tests.support.participants.kafka.outbox import Shop, create_outbox_table

pytestmark = pytest.mark.kafka4


async def poll_after_five_records(shop, topic):
    """Poll once after each record, and return the number of published rows."""
    relay = shop.relay(rows_max=100)
    relay._is_polling = True  # the test polls
    published = 0
    async with shop.coordinator:
        for number in range(5):
            await shop.send(topic, [("key", number)])
            published += await relay._poll(is_woken=True)
    return published


@pytest.mark.parametrize(
    ("kind", "store", "expected"),
    [
        ("keyed", "postgresql", 5),
        ("keyed", "sqlite", 5),
        ("keyed", "etcd", pace.MAX_BURST_ROUNDS),
        ("two-phase", "etcd", 5),
    ],
)
async def test_pace_follows_the_cost_unless_keys_fill_a_replicated_log(
    database, stock_database, etcd, broker, topic, tmp_path, monkeypatch, kind, store, expected
):
    monkeypatch.setattr(pace, "ROUND_INTERVAL", 3600)
    monkeypatch.setattr(pace, "CPU_SHARE", inf)
    name = f"log_{secrets.token_hex(4)}"
    logs = {
        "postgresql": f"{stock_database}?schema={name}",
        "sqlite": f"sqlite:///{tmp_path}/log.db",
        "etcd": etcd.url(name),
    }
    url = create_outbox_table(stock_database if kind == "keyed" else database)
    shop = Shop(url, broker.bootstrap_servers, log=logs[store])
    assert await poll_after_five_records(shop, topic) == expected


@pytest.mark.parametrize(("kind", "expected"), [("keyed", pace.MAX_BURST_ROUNDS), ("two-phase", 5)])
async def test_pace_limits_the_rate_of_keys_however_cheap_the_rounds(
    database, stock_database, broker, topic, monkeypatch, kind, expected
):
    monkeypatch.setattr(pace, "ROUND_INTERVAL", 3600)
    monkeypatch.setattr(pace, "MIN_KEYED_INTERVAL", 3600)
    monkeypatch.setattr(pace, "CPU_SHARE", inf)
    url = create_outbox_table(stock_database if kind == "keyed" else database)
    log = f"{stock_database}?schema=log_{secrets.token_hex(4)}"
    shop = Shop(url, broker.bootstrap_servers, log=log)
    assert await poll_after_five_records(shop, topic) == expected
