"""Run cases with Kafka concurrently, as `tests.faults.crash.batch` does for databases alone."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import msgspec

from tests.faults.crash.batch import LINK_FAULTS, Batch, BatchResult, cut_by_reset
from tests.faults.crash.kafka_harness import KafkaCrashHarness, new_topic_name
from tests.faults.crash.kafka_matrix import EVENTS, KafkaCase
from tests.faults.crash.matrix import NETWORK_FAULTS, Case, Fault
from tests.faults.crash.process import Plan
from tests.support.participants.kafka.sending import wait_for_markers
from tests.support.proxy import Proxy
from tests.support.servers.kafka_versions import LATEST, VERSION

END_TXN_BYTES = struct.pack(">hhh", 26, 5 if VERSION == LATEST else 0, 0)
"""EndTxn, its version, and the upper half of a small correlation id."""


class KafkaBatch(Batch):
    """Cases of one mode with one fault."""

    options = "--kafka "

    def __init__(
        self, harness: KafkaCrashHarness, cases: Sequence[KafkaCase], planted: str = ""
    ) -> None:
        self.kafka = harness
        self.mode = cases[0].mode
        self.topic = new_topic_name()
        super().__init__(harness, list(cases), planted)

    def _plan(self, case: Case, account: str) -> Plan:
        number = int(account.rpartition("-")[2])
        plan = super()._plan(case, account)
        return msgspec.structs.replace(plan, partitions=(2 * number, 2 * number + 1))

    def plan(self, **fields: object) -> Plan:
        return super().plan(
            brokers=self.kafka.servers_of_kafka, mode=str(self.mode), topic=self.topic, **fields
        )

    async def run(self) -> BatchResult:
        partitions = {running.plan.account: running.plan.partitions for running in self.all}
        self.kafka.open_topic(self.topic, self.mode, partitions)
        return await super().run()

    async def _inject_fault(self) -> None:
        if self.fault is Fault.BROKER_KILLED:
            await wait_for_markers(
                self.kafka.servers_of_kafka
            )  # the torture kills one of three at any time
            await self._kill_and_start(self.kafka.brokers)
        else:
            await super()._inject_fault()

    @asynccontextmanager
    async def _proxies(self) -> AsyncIterator[None]:
        """For network faults, give each case its own proxy in front of the broker."""
        async with AsyncExitStack() as stack:
            for running in self.all:
                if running.case.fault not in NETWORK_FAULTS:
                    continue
                proxy = await stack.enter_async_context(Proxy(self.kafka.brokers[0].port))
                cut_by_reset(proxy)
                proxy.on(END_TXN_BYTES, LINK_FAULTS[running.case.fault])
                running.proxies[EVENTS] = proxy
                running.plan = msgspec.structs.replace(running.plan, proxied=proxy.port)
            yield
