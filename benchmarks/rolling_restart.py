"""Count the transactions that abort while three Kafka brokers restart, one after another.

    python -m benchmarks.rolling_restart --kafka 3.9
    python -m benchmarks.rolling_restart --kafka 3.9 --release 0.9.0

Eight tasks run transactions in mode `last_resource`, without retries. Each transaction sends a
record and commits a group's offset. A broker gets SIGTERM, and the next one follows once all
replicas are in sync again. Afterwards, the topic must have exactly the committed records.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import uuid
from collections import Counter

from aiokafka import TopicPartition

from syncpoint import Coordinator, TransactionAborted
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.embedded import Brokers

TOPIC = "orders"
TASKS = 8
PAUSE_SECONDS = 0.05
"""Between a task's transactions, which leaves CPU time for the restarting broker."""
TIMEOUT = 60
_REQUEST = re.compile(r"InitProducerId|Add\w+ToTxn|TxnOffsetCommit")


async def run_load(servers: str) -> None:
    """Run transactions until the standard input closes, and print their outcomes as JSON."""
    events = Kafka("events", servers, mode="last_resource")
    committed: list[str] = []
    aborts: Counter[str] = Counter()
    stopped = asyncio.create_task(asyncio.to_thread(sys.stdin.read))

    async def place(partition: int) -> None:
        order = uuid.uuid4().hex
        async with coordinator.transaction(timeout=TIMEOUT):
            await events.send(TOPIC, order.encode(), partition=partition)
            await events.send_offsets({TopicPartition(TOPIC, partition): 0}, f"group{partition}")
        committed.append(order)

    async def keep_placing(partition: int) -> None:
        while not stopped.done():
            try:
                await place(partition)
            except TransactionAborted as error:
                request = _REQUEST.search(str(error))
                cause = request[0] if request else str(error)
                aborts[cause if error.retryable else f"{cause} (not retryable)"] += 1
            await asyncio.sleep(PAUSE_SECONDS)

    async with Coordinator("memory:", cluster="shop", participants=[events]) as coordinator:
        await place(0)  # creates the internal topics
        print("ready", flush=True)
        await asyncio.gather(*map(keep_placing, range(TASKS)))
    print(json.dumps([committed, aborts]))


async def restart_each(brokers: Brokers) -> None:
    # A release runs this file too, and lacks these modules.
    from syncpoint.participants.kafka.client.requests import all_topics_metadata
    from tests.support.participants.kafka.sending import open_cluster
    from tests.support.waiting import until

    async def are_in_sync() -> bool:
        async with open_cluster(brokers.bootstrap_servers) as cluster:
            metadata = await cluster.request_any_broker(all_topics_metadata())
        partitions = [each for *_, partitions in metadata.topics for each in partitions]
        return all(len(each.isr_nodes) == len(brokers.each) for each in partitions)

    for broker in brokers.each:
        if not broker.stop():
            print(f"broker {broker.number} did not stop in time, and was killed")
        broker.start()
        await until(are_in_sync)


def measure(kafka: str, release: str | None, rounds: int) -> None:
    from tests.released import versions
    from tests.support.servers.kafka import read_committed
    from tests.support.servers.kafka_versions import VersionedBrokers

    python = [sys.executable]
    variables = dict(os.environ)
    if release:
        python = versions.command()
        variables = versions.environment(versions.install_release(versions.HERE / release))
    with VersionedBrokers(3, version=kafka) as brokers:
        brokers.create_topic(TOPIC, TASKS)
        command = [*python, "-P", __file__, "--load", brokers.bootstrap_servers]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, env=variables, stdin=pipe, stdout=pipe) as load:
            assert load.stdout and load.stdout.readline(), "the load did not start"
            for _ in range(rounds):
                asyncio.run(restart_each(brokers))
            committed, aborts = json.loads(load.communicate()[0])
        records = asyncio.run(read_committed(brokers.bootstrap_servers, TOPIC))
    print(f"{release or 'This source'} on Kafka {kafka}, with {3 * rounds} broker restarts:")
    print(f"{len(committed):,} committed, {sum(aborts.values())} aborted")
    for cause, count in sorted(aborts.items()):
        print(f"{count:6} {cause}")
    published = [record.value.decode() for record in records]
    assert sorted(published) == sorted(committed), "records were lost or repeated"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--kafka", default="3.9", help="the brokers' version")
    parser.add_argument("--release", help="measure this release instead of the source")
    parser.add_argument("--rounds", type=int, default=3, help="how often each broker restarts")
    parser.add_argument("--load", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.load:
        asyncio.run(run_load(options.load))
    else:
        measure(options.kafka, options.release, options.rounds)


if __name__ == "__main__":
    main()
