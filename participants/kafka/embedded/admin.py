"""Admin requests for embedded brokers: list the live brokers and create topics.

Each request blocks on a connection of its own. Brokers can thus be started without an event loop,
and without a client library's retry behavior for brokers that are not up yet.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError

from ..client.codec import MessageCodec, frame_request
from ..client.schemas import BOOLEAN, INT16, INT32, METADATA, TEXT, define_message

CREATE_TOPICS = define_message(
    19,
    2,
    {
        "topics": [
            {
                "name": TEXT,
                "num_partitions": INT32,
                "replication_factor": INT16,
                "assignments": [{"partition_index": INT32, "broker_ids": [INT32]}],
                "configs": [{"name": TEXT, "value": TEXT}],
            }
        ],
        "timeout_ms": INT32,
        "validate_only": BOOLEAN,
    },
    {
        "throttle_time_ms": INT32,
        "topics": [{"name": TEXT, "error_code": INT16, "error_message": TEXT}],
    },
    is_flexible=False,
)
_BROKER_DEFAULT = -1
_CREATE_TIMEOUT_MS = 30_000


def list_brokers(port: int, seconds: float) -> set[int]:
    """Return the ids of the live nodes known to the broker on `port`.

    Raises `OSError` if the broker does not respond in time.
    """
    response = _request(port, seconds, METADATA, [], False)
    return {broker.node_id for broker in response.brokers}


def is_leaderless(port: int, topic: str, seconds: float) -> bool:
    """Return whether the broker on `port` lacks the topic or a leader for any partition."""
    (metadata,) = _request(port, seconds, METADATA, [topic], False).topics
    leaders = [partition.leader_id for partition in metadata.partitions]
    return bool(metadata.error_code) or not leaders or min(leaders) < 0


def create_topic(
    port: int, name: str, partitions: int, settings: Mapping[str, str], seconds: float
) -> None:
    """Create a topic. Raises `ConfigurationError` with the broker's message on failure."""
    topic = name, partitions, _BROKER_DEFAULT, (), list(settings.items())
    (result,) = _request(port, seconds, CREATE_TOPICS, [topic], _CREATE_TIMEOUT_MS, False).topics
    if result.error_code:
        reason = result.error_message or f"error {result.error_code}"
        raise ConfigurationError(f"topic {name!r} cannot be created: {reason}")


def _request(port: int, seconds: float, codec: MessageCodec, *fields: object) -> Any:
    with socket.create_connection(("127.0.0.1", port), seconds) as connection:
        connection.sendall(frame_request(codec, 0, codec.write(*fields)))
        length = int.from_bytes(_recv_exactly(connection, 4))
        return codec.read(_recv_exactly(connection, length))


def _recv_exactly(connection: socket.socket, length: int) -> bytes:
    content = b""
    while len(content) < length:
        chunk = connection.recv(length - len(content))
        if not chunk:
            raise ConnectionResetError("the broker closed the connection")
        content += chunk
    return content
