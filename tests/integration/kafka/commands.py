"""Types the commands of Kafka's own tools that a fix tells, without a Java program for each.

The arguments are read as `kafka-configs.sh`, `kafka-acls.sh` and `kafka-transactions.sh` read
them, and sent as those tools send them: IncrementalAlterConfigs, CreateAcls and WriteTxnMarkers. An
option that is not known here fails.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable
from typing import Any

from syncpoint.coordinator.participant import Finding
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from tests.support.kafka_forms import ALTER_CONFIGS, CREATE_ACLS, WRITE_MARKERS

_KINDS = {"topics": 2, "brokers": 4}
_PATTERNS = {"literal": 3, "prefixed": 4}
_OPERATIONS = {
    "Read": 3, "Write": 4, "Alter": 7, "Describe": 8, "ClusterAction": 9, "DescribeConfigs": 10
}  # fmt: skip
_ALLOW = 3
_SET = 0
SETTLE_SECONDS_MAX = 60.0


async def until(
    look: Callable[[], Awaitable[dict[str, Finding]]], is_so: Callable[[dict[str, Finding]], bool]
) -> dict[str, Finding]:
    """Findings once they are so: a broker learns a moment later what the controller has taken."""
    async with asyncio.timeout(SETTLE_SECONDS_MAX):
        while not is_so(found := await look()):
            await asyncio.sleep(0.05)
    return found


async def type_commands(servers: str, text: str) -> int:
    """Run every command of those tools that stands in `text`; returns how many there were.

    Fails for a command that names other servers, and for one that is refused.
    """
    cluster = KafkaCluster("admin", KafkaConnectionConfig.from_options("admin", servers))
    await cluster.open()
    try:
        commands = re.findall(r"kafka-(configs|acls|transactions)\.sh ([^;,\n]*)", text)
        for tool, arguments in commands:
            if tool == "transactions":
                await _abort(cluster, servers, shlex.split(arguments))
                continue
            request = _READ[tool](servers, shlex.split(arguments))
            (answer, *_) = await cluster.request_all_brokers(lambda request=request: request)
            for code, why, *_ in answer.responses if tool == "configs" else answer.results:
                assert code == 0, f"{arguments}: {why}"
        return len(commands)
    finally:
        await cluster.close()


async def _abort(cluster: KafkaCluster, servers: str, arguments: list[str]) -> None:
    """Of one partition, whose leader knows the producer by the offset at which it began."""
    parser = _parser()
    parser.add_argument("verb", choices=["abort"])
    parser.add_argument("--topic", required=True)
    parser.add_argument("--partition", type=int, required=True)
    parser.add_argument("--start-offset", type=int, required=True)
    given = parser.parse_args(arguments)
    assert given.bootstrap_server == servers
    place = {given.topic: [given.partition]}
    leader = (await cluster.topic(given.topic)).leaders[given.partition]
    answer = await cluster.request(leader, requests.describe_producers(place))
    ((_, ((_, _, _, producers),)),) = answer.topics
    ((producer, epoch, coordinator_epoch),) = (
        (each[0], each[1], each[4]) for each in producers if each[5] == given.start_offset
    )
    topics = [(given.topic, [given.partition])]
    marker = (producer, epoch, False, topics, max(coordinator_epoch, 0))
    answer = await cluster.request(leader, KafkaRequest("WriteTxnMarkers", WRITE_MARKERS, [marker]))
    ((_, ((_, ((_, code),)),)),) = answer.markers
    assert code == 0, code


def _read_configs(servers: str, arguments: list[str]) -> KafkaRequest:
    parser = _parser()
    parser.add_argument("--alter", action="store_true", required=True)
    parser.add_argument("--entity-type", choices=_KINDS, required=True)
    parser.add_argument("--entity-name")
    parser.add_argument("--entity-default", action="store_true")
    parser.add_argument("--add-config", required=True)
    given = parser.parse_args(arguments)
    assert given.bootstrap_server == servers
    assert given.entity_default != bool(given.entity_name)
    name, _, value = given.add_config.partition("=")
    resource = (_KINDS[given.entity_type], given.entity_name or "", [(name, _SET, value)])
    return KafkaRequest("IncrementalAlterConfigs", ALTER_CONFIGS, [resource], False)


def _read_acls(servers: str, arguments: list[str]) -> KafkaRequest:
    parser = _parser()
    parser.add_argument("--add", action="store_true", required=True)
    parser.add_argument("--allow-principal", required=True)
    parser.add_argument("--operation", action="append", choices=_OPERATIONS, required=True)
    parser.add_argument("--resource-pattern-type", choices=_PATTERNS, default="literal")
    resource = parser.add_mutually_exclusive_group(required=True)
    resource.add_argument("--topic")
    resource.add_argument("--group")
    resource.add_argument("--cluster", action="store_true")
    resource.add_argument("--transactional-id")
    given = parser.parse_args(arguments)
    assert given.bootstrap_server == servers
    kinds = ((2, given.topic), (3, given.group), (5, given.transactional_id))
    kind, name = next((each for each in kinds if each[1]), (4, "kafka-cluster"))
    pattern = _PATTERNS[given.resource_pattern_type]
    creations = [
        (kind, name, pattern, given.allow_principal, "*", _OPERATIONS[each], _ALLOW)
        for each in given.operation
    ]
    return KafkaRequest("CreateAcls", CREATE_ACLS, creations)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--bootstrap-server", required=True)
    return parser


_READ: dict[str, Any] = {"configs": _read_configs, "acls": _read_acls}
