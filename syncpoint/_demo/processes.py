"""The demo's daemons and services, as processes that can be killed and never outlive it."""

from __future__ import annotations

import http.client
import sys
import time
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import ClassVar

from syncpoint.coordinator.embedded.process import ClusterNode, EmbeddedCluster, free_ports
from syncpoint.coordinator.errors import ConfigurationError

_POLL_SECONDS = 0.05
_RESPONSE_TIMEOUT = 5.0


class DemoProcess(ClusterNode):
    """One coordinator process, or the service process."""

    def get(self, path: str, token: str = "") -> bytes | None:
        """Return the body of a coordinator's response, or None if the request has failed."""
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=_RESPONSE_TIMEOUT)
        with suppress(OSError, http.client.HTTPException), closing(connection):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            if response.status == http.client.OK:
                return response.read()
        return None

    @property
    def is_ready(self) -> bool:
        """True if the coordinator's `/readyz` reports that recovery is running."""
        return self.get("/readyz") is not None

    @property
    def committed(self) -> int:
        """The number of commits that the service has reported since it started."""
        tokens = self.log_tail().rpartition("\n")[0].split()
        return int(tokens[-1]) if tokens and tokens[-1].isdigit() else 0


class DemoProcessGroup(EmbeddedCluster[DemoProcess]):
    """Processes of Python modules that read the same configuration file."""

    process_class: ClassVar[type[DemoProcess]] = DemoProcess

    def __init__(self, name: str, count: int, config: Path) -> None:
        super().__init__(name, [self.process_class(self, number) for number in range(1, count + 1)])
        self._config = str(config)

    def prepare(self) -> None:
        """Do nothing: Python needs no installation."""

    def _configure(self) -> None:
        for program, port in zip(self.each, free_ports(len(self.each)), strict=True):
            program.port = port

    @abstractmethod
    def _is_ready(self, server: DemoProcess) -> bool:
        """Return whether the process is ready."""

    def _wait_until_ready(self, servers: Sequence[DemoProcess], deadline: float) -> None:
        for server in servers:
            while not self._is_ready(server):
                if not server.is_running or time.monotonic() > deadline:
                    raise ConfigurationError(
                        f"{self._name} {server.number} did not start: {server.complaint()}"
                    )
                time.sleep(_POLL_SECONDS)


class CoordinatorProcesses(DemoProcessGroup):
    """A group of `syncpoint serve` processes."""

    def __init__(self, count: int, config: Path) -> None:
        super().__init__("coordinator", count, config)

    def _command(self, server: DemoProcess) -> Sequence[str]:
        module = [sys.executable, "-m", "syncpoint", "serve"]
        return [*module, "--config", self._config, "--port", str(server.port)]

    def _is_ready(self, server: DemoProcess) -> bool:
        return server.is_ready


class ServiceProcess(DemoProcessGroup):
    """A module that runs transfers continuously, and prints the number of its commits."""

    def __init__(self, module: str, config: Path, *arguments: str) -> None:
        super().__init__("service", 1, config)
        self._module = module
        self._arguments = arguments

    def _command(self, server: DemoProcess) -> Sequence[str]:
        return [sys.executable, "-m", self._module, self._config, *self._arguments]

    def _is_ready(self, server: DemoProcess) -> bool:
        return server.committed > 0
