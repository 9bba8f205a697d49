"""The scenario in which a relay is killed and another one takes over."""

from __future__ import annotations

from syncpoint.participants.kafka.embedded import Brokers
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    running_relay,
    until_published,
)
from tests.support.participants.kafka.relay_process import ROWS_MAX, RelayCrashPlan, RelayForkServer


class RelayCrashScenario:
    """A shop, a relay to kill and its successor, all sharing one log."""

    def __init__(
        self, database: str, broker: Brokers, topic: str, relays: RelayForkServer, log: str
    ) -> None:
        self.shop = Shop(create_outbox_table(database), broker.bootstrap_servers, log=log)
        self.topic = topic
        self._relays = relays
        self._log = log

    async def kill_and_go_on(self, point: str, occurrence: int, kind: str = "relay") -> None:
        """Send, have a relay killed, send more, and have another relay publish all."""
        sent = [(f"key-{number % 2}", number) for number in range(12)]
        shop = self.shop
        async with shop.coordinator:
            await shop.send(self.topic, sent[: ROWS_MAX + 2])
        self._relays.kill(
            RelayCrashPlan(
                database=shop.database, servers=shop.servers, log=self._log,
                point=point, occurrence=occurrence, kind=kind,
            )
        )  # fmt: skip
        async with shop.coordinator:
            await shop.send(self.topic, sent[ROWS_MAX + 2 :])
            async with running_relay(shop.relay(ROWS_MAX)):
                await until_published(shop.database)
        await check_exactly_once(shop.servers, self.topic, sent)
        assert rows(shop.database) == []
