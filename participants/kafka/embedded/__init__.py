"""Run a local cluster of real Kafka brokers, without root or Docker.

`Brokers` runs Apache Kafka from its published jars (see `java`). The brokers have
temporary data directories and listen in plain text on 127.0.0.1 only. Meant for demos and tests:
all data is deleted by `close()`, or when this process exits for any reason.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from syncpoint.coordinator.embedded.process import (
    MAX_START_SECONDS,
    ClusterNode,
    EmbeddedCluster,
    free_ports,
)
from syncpoint.coordinator.errors import ConfigurationError

from . import admin
from .java import BrokerPorts, java_command, new_cluster_id, server_properties

_POLL_INTERVAL = 0.02
_REQUEST_TIMEOUT = 5.0


class Broker(ClusterNode):
    """One node of `Brokers`, acting as both broker and controller."""

    def _configure(self, settings: Mapping[str, str]) -> None:
        lines = (f"{name}={value}\n" for name, value in settings.items())
        (self._directory / "properties").write_text("".join(lines))

    def _format(self, command: Sequence[str], cluster_id: str) -> subprocess.Popen[bytes]:
        """Start the storage tool as this node's process, so that `close` ends it too."""
        self._launch(
            [*command, "kafka.tools.StorageTool", "format", "-t", cluster_id, "-c", "properties"]
        )
        assert self._process is not None
        return self._process


class Brokers(EmbeddedCluster[Broker]):
    """An embedded Kafka cluster. Methods block: from asyncio, use `asyncio.to_thread`.

    With three or more brokers, topics have three replicas, of which two must be in sync. Topics are
    not created automatically.

    Args:
        count: Number of brokers.
        settings: Overrides for `server.properties`.
        command: The `java` command line without the main class. Detected by default.
        java_options: Extra JVM options for the brokers, but not for Kafka's tools.
    """

    def __init__(
        self,
        count: int = 1,
        settings: Mapping[str, str] | None = None,
        *,
        command: Sequence[str] | None = None,
        java_options: Sequence[str] = (),
    ) -> None:
        super().__init__("kafka", [Broker(self, number) for number in range(1, count + 1)])
        self.settings = dict(settings or {})
        self._java = command
        self._java_options = java_options

    @property
    def bootstrap_servers(self) -> str:
        """The addresses of all brokers, for `Kafka` or any other client."""
        return ",".join(broker.address for broker in self.each)

    def create_topic(self, name: str, partitions: int = 1, **settings: object) -> str:
        """Create a topic and wait until every running broker knows its leaders.

        Args:
            name: The topic name.
            partitions: Number of partitions.
            **settings: Topic configuration, with `_` in place of dots: `retention_ms=1000`.

        Returns:
            The topic name.

        Raises:
            ConfigurationError: The broker rejected the topic, or no leader was elected in time.
        """
        dotted = {key.replace("_", "."): _format_property(value) for key, value in settings.items()}
        running = [broker for broker in self.each if broker.is_running]
        port = running[0].port
        admin.create_topic(port, name, partitions, dotted, MAX_START_SECONDS)
        deadline = time.monotonic() + MAX_START_SECONDS
        for broker in running:
            while admin.is_leaderless(broker.port, name, _REQUEST_TIMEOUT):
                if time.monotonic() > deadline:
                    raise ConfigurationError(f"topic {name!r} gets no leader: {broker.complaint()}")
                time.sleep(_POLL_INTERVAL)
        return name

    def prepare(self) -> None:
        if self._java is None:
            self._java = java_command(_run_once)

    def _configure(self) -> None:
        assert self._java is not None
        ports = free_ports(2 * len(self.each))
        nodes = [BrokerPorts(member.number, ports.pop(), ports.pop()) for member in self.each]
        for broker, node in zip(self.each, nodes, strict=True):
            broker.port = node.port
            broker._configure({**server_properties(node, nodes), **self.settings})
        cluster_id = new_cluster_id()
        running = [broker._format(self._java, cluster_id) for broker in self.each]
        codes = [process.wait() for process in running]
        for broker, code in zip(self.each, codes, strict=True):
            if code:
                raise ConfigurationError(f"Kafka cannot format its data: {broker.complaint()}")

    def _command(self, server: Broker) -> Sequence[str]:
        assert self._java is not None
        program, *rest = self._java
        return [program, *self._java_options, *rest, "kafka.Kafka", "properties"]

    def _wait_until_ready(self, servers: Sequence[Broker], deadline: float) -> None:
        """Wait until every running broker responds and knows all the others."""
        running = [broker for broker in self.each if broker.is_running or broker in servers]
        expected = {broker.number for broker in running}
        for broker in running:
            broker.wait_until(partial(_sees_brokers, broker, expected), deadline, "Kafka broker")


def _run_once(command: Sequence[str], java_option: str) -> None:
    with Brokers(command=command, java_options=[java_option]) as brokers:
        brokers.create_topic("any")
        if not brokers[0].stop():
            raise ConfigurationError("the broker that was to record its classes did not stop")


def _sees_brokers(broker: Broker, expected: set[int]) -> bool:
    """Return whether the broker lists all `expected` nodes. An open port does not imply that."""
    with suppress(OSError):
        return set(admin.list_brokers(broker.port, _REQUEST_TIMEOUT)) >= expected
    return False


def _format_property(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
