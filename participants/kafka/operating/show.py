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
from syncpoint.coordinator.participant import Holding
from syncpoint.participants.kafka.cluster import Cluster, KafkaUnavailable
from syncpoint.participants.kafka.finishing import BranchToken, id_of
from syncpoint.participants.kafka.operating import requests
from syncpoint.participants.kafka.operating.requests import TOPIC
from syncpoint.participants.kafka.operating.waiting_readers import (
    OFFSETS_TOPIC,
    leader_of,
    who_waits,
)
from syncpoint.participants.kafka.operating.words import alter, count, span
from syncpoint.participants.kafka.replies import Described, Fate, Producer, read_state
from syncpoint.participants.kafka.timeouts import FOR_EVER_MS

ANSWER_SECONDS_MAX = 10.0
ALARM_SHARE = 0.5
"""Fraction of the shortest topic retention after which to warn about in-doubt records."""

_MEANS = {
    Fate.OPEN: "it is open: prepared, or its service still works on it",
    Fate.COMMITTED: "it has committed",
    Fate.ABORTED: "it was aborted",
    Fate.FENCED: "it was aborted, and its producer was fenced",
    Fate.UNKNOWN: "it cannot be known how it ended: another producer has used the id",
}


async def holdings_of(
    name: str, cluster: Cluster, servers: str, branches: Collection[Branch]
) -> Sequence[Holding]:
    """Implement `ShowsHoldings.holdings`. `servers` is used in suggested commands.

    Raises `KafkaUnavailable`, or `RequestRefused` if the principal may not describe the ids.
    """
    try:
        async with asyncio.timeout(ANSWER_SECONDS_MAX):
            return await asyncio.gather(*(_look(cluster, servers, branch) for branch in branches))
    except TimeoutError as error:
        raise KafkaUnavailable(f"{name} does not answer") from error


async def _look(cluster: Cluster, servers: str, branch: Branch) -> Holding:
    token = BranchToken.decode(branch.token)
    name = id_of(branch, token)
    description = await cluster.describe(name)
    details = [("transactional id", name)]
    if description is None:
        explanation = (
            "Kafka does not know the id: nothing was begun, or it ended longer ago than "
            "transactional.id.expiration.ms"
        )
        return Holding(branch.id, "nothing", (("that means", explanation), *details))
    is_pooled = token is not None and bool(token.transactional_id)
    saved = token.producer if token is not None and (token.is_vote or not is_pooled) else None
    if token is not None and is_pooled:
        status = read_state(description, token.producer, goes_on=True)
        if status is Fate.UNKNOWN:
            explanation = "it has ended: its id was reused by later transactions"
            return Holding(branch.id, "nothing", (("that means", explanation), *details))
    else:
        status = read_state(description, saved)
    explanation = (
        "it is prepared, and waits for its end" if saved and status is Fate.OPEN else _MEANS[status]
    )
    details = [
        ("that means", explanation),
        *details,
        ("producer", _producer(description.producer, saved)),
    ]
    if description.state == "Ongoing":
        details += _times(description)
        details.append(("partitions", _partitions(description)))
        details.append(("retention", await _retention(cluster, servers, description)))
        details += await who_waits(
            cluster, description.producer.producer_id, description.partitions
        )
    return Holding(branch.id, description.state, tuple(details))


def _producer(current: Producer, saved: Producer | None) -> str:
    if saved is None:
        return f"{current}; none is recorded"
    if saved == current:
        return f"{current}, as recorded"
    return f"{current}; recorded is {saved}: Kafka's timeout or another program has ended it"


def _times(description: Described) -> list[tuple[str, str]]:
    started = datetime.fromtimestamp(description.started_ms / 1000, UTC)
    age_ms = _age_ms(description)
    if description.timeout_ms == FOR_EVER_MS:
        timeout = "none: it stays open until it is ended"
    else:
        remaining_ms = max(description.timeout_ms - age_ms, 0)
        timeout = f"{span(description.timeout_ms)}: Kafka aborts it in {remaining_ms / 1000:.0f} s"
    return [
        ("open since", f"{started:%Y-%m-%d %H:%M:%S} UTC, {age_ms / 1000:.1f} s ago"),
        ("timeout", timeout),
    ]


def _age_ms(description: Described) -> float:
    return max(time.time() * 1000 - description.started_ms, 0)


def _partitions(description: Described) -> str:
    numbers: dict[str, list[int]] = {}
    for topic, number in sorted(description.partitions):
        numbers.setdefault(topic, []).append(number)
    parts = [f"{topic} {', '.join(map(str, partitions))}" for topic, partitions in numbers.items()]
    if OFFSETS_TOPIC in numbers:
        parts.append("so offsets of a consumer group are part of it")
    return "; ".join(parts) or "none yet"


async def _retention(cluster: Cluster, servers: str, description: Described) -> str:
    """Compare the transaction's age with its topics' shortest retention, which still applies."""
    partitions = [item for item in description.partitions if item[0] != OFFSETS_TOPIC]
    topics = sorted({topic for topic, _ in partitions})
    if not topics:
        return "no topic"
    try:
        retention_ms, unauthorized = await _kept_ms(cluster, topics, partitions[0])
    except TransactionError as error:
        return f"not known: {one_line(error)}"
    if unauthorized:
        return f"not known: the settings of {count(len(unauthorized), 'topic')} may not be read"
    if not retention_ms:
        return "its topics delete nothing by age"
    topic = min(retention_ms, key=lambda item: retention_ms[item])
    elapsed_fraction = _age_ms(description) / max(retention_ms[topic], 1)
    summary = f"{span(retention_ms[topic])} for {topic}, of which {elapsed_fraction:.0%} is over"
    if elapsed_fraction < ALARM_SHARE:
        return summary
    warning = (
        "records may be deleted already"
        if elapsed_fraction >= 1
        else "then its records are deleted"
    )
    return f"{summary}: {warning}, end it now or: {alter(servers, topic, 'retention.ms', -1)}"


async def _kept_ms(
    cluster: Cluster, topics: Sequence[str], partition: tuple[str, int]
) -> tuple[dict[str, int], list[str]]:
    """Return each topic's finite `retention.ms`, and the topics whose settings are unreadable.

    The leader of `partition` is queried for all topics.
    """
    names = ["cleanup.policy", "retention.ms"]
    request = requests.describe_settings(TOPIC, topics, names)
    retention_ms: dict[str, int] = {}
    unauthorized: list[str] = []
    leader = await leader_of(cluster, *partition)
    for result in (await cluster.ask(leader, request)).results:
        values = {config.name: config.value for config in result.configs}
        if result.error_code:
            unauthorized.append(result.resource_name)
        elif "delete" in values["cleanup.policy"] and int(values["retention.ms"]) >= 0:
            retention_ms[result.resource_name] = int(values["retention.ms"])
    return retention_ms, unauthorized
