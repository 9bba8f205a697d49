"""Configuration of embedded brokers: `server.properties`, ports and the cluster id."""

from __future__ import annotations

import base64
import secrets
from collections.abc import Sequence

import msgspec

NO_TIMEOUT_MS = 2_147_483_647
"""The `transaction.max.timeout.ms` that mode `prepared` needs. Kafka's default is 900000."""


class BrokerPorts(msgspec.Struct, frozen=True):
    """A broker's node id, client port and controller port."""

    number: int
    port: int
    controller_port: int


def server_properties(node: BrokerPorts, nodes: Sequence[BrokerPorts]) -> dict[str, str]:
    """Return one broker's settings, tuned for fast startup and a small footprint."""
    broker, controller = f"127.0.0.1:{node.port}", f"127.0.0.1:{node.controller_port}"
    voters = ",".join(f"{voter.number}@127.0.0.1:{voter.controller_port}" for voter in nodes)
    replicas, in_sync = (3, 2) if len(nodes) >= 3 else (1, 1)
    return {
        "process.roles": "broker,controller",
        "node.id": str(node.number),
        "listeners": f"BROKER://{broker},CONTROLLER://{controller}",
        "listener.security.protocol.map": "BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "BROKER",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": voters,
        "log.dirs": "data",
        "auto.create.topics.enable": "false",
        "default.replication.factor": str(replicas),
        "min.insync.replicas": str(in_sync),
        "offsets.topic.num.partitions": "4",
        "offsets.topic.replication.factor": str(replicas),
        "transaction.state.log.num.partitions": "4",
        "transaction.state.log.replication.factor": str(replicas),
        "transaction.state.log.min.isr": str(in_sync),
        "transaction.max.timeout.ms": str(NO_TIMEOUT_MS),
        "group.initial.rebalance.delay.ms": "0",
        "log.cleaner.dedupe.buffer.size": "2097152",
        "broker.session.timeout.ms": "3000",
        "broker.heartbeat.interval.ms": "500",
    }


def new_cluster_id() -> str:
    """Generate a cluster id. It never starts with a dash, which Kafka's tools read as an option."""
    return "k" + base64.urlsafe_b64encode(secrets.token_bytes(16)).decode().rstrip("=")[1:]
