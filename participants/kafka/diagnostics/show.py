"""Describe a Kafka branch for `syncpoint show`.

Uses DescribeTransactions and DescribeProducers (KIP-664), which need DESCRIBE on the transactional
id. Each further request needs its own ACL; the output notes any that is missing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence
from datetime import UTC, datetime

from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.model import Branch
from syncpoint.coordinator.participant import ResourceBranchState

from ..client.cluster import KafkaCluster, KafkaUnavailable
from ..resource_manager import NO_TIMEOUT_MS
from ..twophase.completion import KafkaBranchToken, get_transactional_id
from ..twophase.responses import (
    KafkaTransactionStatus,
    ProducerIdAndEpoch,
    TransactionDescription,
    transaction_status,
)
from . import admin_requests
from .admin_requests import TOPIC
from .blocked_consumers import OFFSETS_TOPIC, describe_blocked_consumers, fetch_leader
from .formatting import alter_topic_command, format_duration, pluralize

SHOW_TIMEOUT = 10.0
RETENTION_WARNING_FRACTION = 0.5
"""Fraction of the shortest topic retention after which to warn about in-doubt records."""

_EXPLANATIONS = {
    KafkaTransactionStatus.OPEN: "it is open: prepared, or its service still works on it",
    KafkaTransactionStatus.COMMITTED: "it has committed",
    KafkaTransactionStatus.ABORTED: "it was aborted",
    KafkaTransactionStatus.FENCED: "it was aborted, and its producer was fenced",
    KafkaTransactionStatus.UNKNOWN: (
        "it cannot be known how it ended: another producer has used the id"
    ),
}


async def describe_branches(
    name: str, cluster: KafkaCluster, servers: str, branches: Collection[Branch]
) -> Sequence[ResourceBranchState]:
    """Implement `BranchStateReporter.holdings`. `servers` is used in suggested commands.

    Raises `KafkaUnavailable`, or `RequestRefused` if the principal may not describe the ids.
    """
    try:
        async with asyncio.timeout(SHOW_TIMEOUT):
            return await asyncio.gather(
                *(_describe_branch(cluster, servers, branch) for branch in branches)
            )
    except TimeoutError as error:
        raise KafkaUnavailable(f"{name} does not answer") from error


async def _describe_branch(
    cluster: KafkaCluster, servers: str, branch: Branch
) -> ResourceBranchState:
    token = KafkaBranchToken.decode(branch.token)
    name = get_transactional_id(branch, token)
    description = await cluster.describe(name)
    details = [("transactional id", name)]
    if description is None:
        explanation = (
            "Kafka does not know the id: nothing was begun, or it ended longer ago than "
            "transactional.id.expiration.ms"
        )
        return ResourceBranchState(branch.id, "nothing", (("that means", explanation), *details))
    is_pooled = token is not None and bool(token.transactional_id)
    saved = token.producer if token is not None and (token.is_vote or not is_pooled) else None
    if token is not None and is_pooled:
        status = transaction_status(description, token.producer, is_pooled=True)
        if status is KafkaTransactionStatus.UNKNOWN:
            explanation = "it has ended: its id was reused by later transactions"
            return ResourceBranchState(
                branch.id, "nothing", (("that means", explanation), *details)
            )
    else:
        status = transaction_status(description, saved)
    explanation = (
        "it is prepared, and waits for its end"
        if saved and status is KafkaTransactionStatus.OPEN
        else _EXPLANATIONS[status]
    )
    details = [
        ("that means", explanation),
        *details,
        ("producer", _format_producer(description.producer, saved)),
    ]
    if description.state == "Ongoing":
        details += _format_times(description)
        details.append(("partitions", _format_partitions(description)))
        details.append(("retention", await _describe_retention(cluster, servers, description)))
        details += await describe_blocked_consumers(
            cluster, description.producer.producer_id, description.partitions
        )
    return ResourceBranchState(branch.id, description.state, tuple(details))


def _format_producer(current: ProducerIdAndEpoch, saved: ProducerIdAndEpoch | None) -> str:
    if saved is None:
        return f"{current}; none is recorded"
    if saved == current:
        return f"{current}, as recorded"
    return f"{current}; recorded is {saved}: Kafka's timeout or another program has ended it"


def _format_times(description: TransactionDescription) -> list[tuple[str, str]]:
    started = datetime.fromtimestamp(description.started_ms / 1000, UTC)
    age_ms = _age_ms(description)
    if description.timeout_ms == NO_TIMEOUT_MS:
        timeout = "none: it stays open until it is ended"
    else:
        remaining_ms = max(description.timeout_ms - age_ms, 0)
        timeout = (
            f"{format_duration(description.timeout_ms)}: Kafka aborts it in "
            f"{remaining_ms / 1000:.0f} s"
        )
    return [
        ("open since", f"{started:%Y-%m-%d %H:%M:%S} UTC, {age_ms / 1000:.1f} s ago"),
        ("timeout", timeout),
    ]


def _age_ms(description: TransactionDescription) -> float:
    return max(time.time() * 1000 - description.started_ms, 0)


def _format_partitions(description: TransactionDescription) -> str:
    numbers: dict[str, list[int]] = {}
    for topic, number in sorted(description.partitions):
        numbers.setdefault(topic, []).append(number)
    parts = [f"{topic} {', '.join(map(str, partitions))}" for topic, partitions in numbers.items()]
    if OFFSETS_TOPIC in numbers:
        parts.append("so offsets of a consumer group are part of it")
    return "; ".join(parts) or "none yet"


async def _describe_retention(
    cluster: KafkaCluster, servers: str, description: TransactionDescription
) -> str:
    """Compare the transaction's age with its topics' shortest retention, which still applies."""
    partitions = [item for item in description.partitions if item[0] != OFFSETS_TOPIC]
    topics = sorted({topic for topic, _ in partitions})
    if not topics:
        return "no topic"
    try:
        retention_ms, unauthorized = await _read_retention_ms(cluster, topics, partitions[0])
    except TransactionError as error:
        return f"not known: {one_line(error)}"
    if unauthorized:
        return f"not known: the settings of {pluralize(len(unauthorized), 'topic')} may not be read"
    if not retention_ms:
        return "its topics delete nothing by age"
    topic = min(retention_ms, key=lambda item: retention_ms[item])
    elapsed_fraction = _age_ms(description) / max(retention_ms[topic], 1)
    summary = (
        f"{format_duration(retention_ms[topic])} for {topic}, of which "
        f"{elapsed_fraction:.0%} is over"
    )
    if elapsed_fraction < RETENTION_WARNING_FRACTION:
        return summary
    warning = (
        "records may be deleted already"
        if elapsed_fraction >= 1
        else "then its records are deleted"
    )
    return (
        f"{summary}: {warning}, end it now or: "
        f"{alter_topic_command(servers, topic, 'retention.ms', -1)}"
    )


async def _read_retention_ms(
    cluster: KafkaCluster, topics: Sequence[str], partition: tuple[str, int]
) -> tuple[dict[str, int], list[str]]:
    """Return each topic's finite `retention.ms`, and the topics whose settings are unreadable.

    The leader of `partition` is queried for all topics.
    """
    names = ["cleanup.policy", "retention.ms"]
    request = admin_requests.describe_configs(TOPIC, topics, names)
    retention_ms: dict[str, int] = {}
    unauthorized: list[str] = []
    leader = await fetch_leader(cluster, *partition)
    for result in (await cluster.request(leader, request)).results:
        values = {config.name: config.value for config in result.configs}
        if result.error_code:
            unauthorized.append(result.resource_name)
        elif "delete" in values["cleanup.policy"] and int(values["retention.ms"]) >= 0:
            retention_ms[result.resource_name] = int(values["retention.ms"])
    return retention_ms, unauthorized
