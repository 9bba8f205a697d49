"""Nothing leaks over a few hundred transactions with a topic, and the check would detect a leak.

`python -m tests.faults.torture.leaks` runs 20,000 in a dedicated process, and also checks memory.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.resource_manager import KafkaBranch, KafkaResourceManager
from tests.faults.torture.leaks import UsageSample, find_growth, run, table
from tests.support.marks import long

TRANSACTIONS = 150
SHORT = {"transactions": TRANSACTIONS, "clients": 8, "chunks": 3}


@pytest.mark.parametrize("mode", ["prepared", long("last_resource")])
async def test_kafka_transactions_leak_nothing(
    mode: str, broker: Brokers, topic: str, database: str
) -> None:
    servers = broker.bootstrap_servers
    samples = await run(database, servers, topic, mode, **SHORT)
    assert find_growth(samples, is_alone=False) == [], table(samples)
    assert samples[-1].remembered is not None
    assert samples[-1].remembered <= 2 * SHORT["clients"], "ids are used again"


async def test_leak_check_detects_retained_branch(
    broker: Brokers, topic: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    retained: list[KafkaBranch] = []
    drop = KafkaResourceManager.drop

    def drop_and_keep(self: KafkaResourceManager, work: KafkaBranch) -> None:
        drop(self, work)
        retained.append(work)

    monkeypatch.setattr(KafkaResourceManager, "drop", drop_and_keep)
    servers = broker.bootstrap_servers
    samples = await run(database, servers, topic, "prepared", **SHORT)
    assert len(retained) == TRANSACTIONS
    (message,) = find_growth(samples, is_alone=False)
    assert message.startswith("objects from"), table(samples)


FIRST = UsageSample(2000, 60.0, 50_000, 18, 12, open=0, prepared=0, remembered=35)


@pytest.mark.parametrize(
    ("field", "allowed", "too_much"),
    [
        ("memory_mb", 68.0, 68.1),
        ("objects", 51_360, 51_361),
        ("sockets", 20, 21),
        ("tasks", 21, 22),
        ("remembered", 43, 44),
        ("open", 0, 1),
        ("prepared", 0, 1),
    ],
)
def test_leak_check_reports_each_kind_of_growth(
    field: str, allowed: float, too_much: float
) -> None:
    last = replace(FIRST, transactions=20_000)
    assert find_growth([FIRST, replace(last, **{field: allowed})]) == []
    assert len(find_growth([FIRST, replace(last, **{field: too_much})])) == 1


def test_leak_check_reports_task_that_exceeds_the_limit_from_the_start() -> None:
    sample = replace(FIRST, tasks=22)
    assert find_growth([sample, sample]) == ["tasks from 22 to 22, above 21"]
