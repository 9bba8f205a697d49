"""Run the Kafka admin commands that `syncpoint check` suggests, without starting a JVM.

Arguments are parsed as `kafka-configs.sh`, `kafka-acls.sh` and `kafka-transactions.sh` parse them,
and sent as the same requests: IncrementalAlterConfigs, CreateAcls and WriteTxnMarkers. An unknown
option fails.
"""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Awaitable, Callable
from typing import Any

from syncpoint.coordinator.participant import Finding
from syncpoint.participants.kafka.client import requests, schemas
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from tests.support.participants.kafka.admin_messages import (
    ALTER_CONFIGS,
    CREATE_ACLS,
)
from tests.support.waiting import until

_KINDS = {"topics": 2, "brokers": 4}
_PATTERNS = {"literal": 3, "prefixed": 4}
_OPERATIONS = {
    "Read": 3, "Write": 4, "Alter": 7, "Describe": 8, "ClusterAction": 9, "DescribeConfigs": 10
}  # fmt: skip
_ALLOW = 3
_SET = 0


async def wait_for_findings(
    run_check: Callable[[], Awaitable[dict[str, Finding]]],
    predicate: Callable[[dict[str, Finding]], bool],
) -> None:
    """Poll until the findings satisfy `predicate`; brokers lag behind the controller."""

    async def is_satisfied() -> bool:
        return predicate(await run_check())

    await until(is_satisfied)


async def run_admin_commands(servers: str, text: str) -> int:
    """Run every admin command in `text`, and return their number.

    Fails if a command names other servers or is rejected.
    """
    cluster = KafkaCluster("admin", KafkaConnectionConfig.from_options("admin", servers))
    await cluster.open()
    try:
        commands = re.findall(r"kafka-(configs|acls|transactions)\.sh ([^;,\n]*)", text)
        for tool, arguments in commands:
            if tool == "transactions":
                await _abort(cluster, servers, shlex.split(arguments))
                continue
            request = _PARSERS[tool](servers, shlex.split(arguments))
            (response, *_) = await cluster.request_all_brokers(lambda request=request: request)
            for code, message, *_ in response.responses if tool == "configs" else response.results:
                assert code == 0, f"{arguments}: {message}"
        return len(commands)
    finally:
        await cluster.close()


async def _abort(cluster: KafkaCluster, servers: str, arguments: list[str]) -> None:
    """Abort a transaction in one partition, identifying the producer by its start offset."""
    parser = _parser()
    parser.add_argument("verb", choices=["abort"])
    parser.add_argument("--topic", required=True)
    parser.add_argument("--partition", type=int, required=True)
    parser.add_argument("--start-offset", type=int, required=True)
    options = parser.parse_args(arguments)
    assert options.bootstrap_server == servers
    partitions = {options.topic: [options.partition]}
    leader = (await cluster.topic(options.topic)).leaders[options.partition]
    response = await cluster.request(leader, requests.describe_producers(partitions))
    ((_, ((_, _, _, producers),)),) = response.topics
    ((producer, epoch, coordinator_epoch),) = (
        (state[0], state[1], state[4]) for state in producers if state[5] == options.start_offset
    )
    topics = [(options.topic, [options.partition])]
    marker = (producer, epoch, False, topics, max(coordinator_epoch, 0))
    response = await cluster.request(
        leader, KafkaRequest("WriteTxnMarkers", schemas.WRITE_TXN_MARKERS, [marker])
    )
    ((_, ((_, ((_, code),)),)),) = response.markers
    assert code == 0, code


def _parse_configs(servers: str, arguments: list[str]) -> KafkaRequest:
    parser = _parser()
    parser.add_argument("--alter", action="store_true", required=True)
    parser.add_argument("--entity-type", choices=_KINDS, required=True)
    parser.add_argument("--entity-name")
    parser.add_argument("--entity-default", action="store_true")
    parser.add_argument("--add-config", required=True)
    options = parser.parse_args(arguments)
    assert options.bootstrap_server == servers
    assert options.entity_default != bool(options.entity_name)
    name, _, value = options.add_config.partition("=")
    resource = (_KINDS[options.entity_type], options.entity_name or "", [(name, _SET, value)])
    return KafkaRequest("IncrementalAlterConfigs", ALTER_CONFIGS, [resource], False)


def _parse_acls(servers: str, arguments: list[str]) -> KafkaRequest:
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
    options = parser.parse_args(arguments)
    assert options.bootstrap_server == servers
    kinds = ((2, options.topic), (3, options.group), (5, options.transactional_id))
    kind, name = next((pair for pair in kinds if pair[1]), (4, "kafka-cluster"))
    pattern = _PATTERNS[options.resource_pattern_type]
    creations = [
        (kind, name, pattern, options.allow_principal, "*", _OPERATIONS[operation], _ALLOW)
        for operation in options.operation
    ]
    return KafkaRequest("CreateAcls", CREATE_ACLS, creations)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--bootstrap-server", required=True)
    return parser


_PARSERS: dict[str, Any] = {"configs": _parse_configs, "acls": _parse_acls}
