"""Real nginx and Caddy in front of a daemon, with typical configurations."""

from __future__ import annotations

import grp
import os
import pwd
from abc import abstractmethod
from collections.abc import Sequence
from pathlib import Path

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.embedded.process import ClusterNode, EmbeddedCluster, free_ports
from syncpoint.coordinator.runtime.posix import cache_directory
from tests.support.servers.ports import is_listening


class ReverseProxy(EmbeddedCluster[ClusterNode]):
    """A proxy configured with one server block, in which `PORT` stands for its port."""

    program = ""
    release = ""

    def __init__(self, text: str) -> None:
        super().__init__(self.program, [ClusterNode(self, 1)])
        self._text = text
        self._path: Path | None = None

    def prepare(self) -> None:
        variable = f"SYNCPOINT_{self.program.upper()}"
        if override := os.environ.get(variable):
            self._path = Path(override)
        else:
            directory = downloads.install_conda_package(
                self.program, self.release, cache_directory()
            )
            self._path = directory / "bin" / self.program

    @abstractmethod
    def _render_config(self, text: str) -> str:
        """Return the complete configuration file for this server block."""

    def _configure(self) -> None:
        (server,) = self.each
        (server.port,) = free_ports(1)
        config = self._render_config(self._text.replace("PORT", str(server.port)))
        (server._directory / "configuration").write_text(config)

    def _wait_until_ready(self, servers: Sequence[ClusterNode], deadline: float) -> None:
        (server,) = servers
        server.wait_until(lambda: is_listening(server.port), deadline, self.program)


class Nginx(ReverseProxy):
    program, release = "nginx", "1"

    def _render_config(self, text: str) -> str:
        kinds = ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
        temporary = "".join(f"{kind}_temp_path {kind};\n" for kind in kinds)
        user, group = pwd.getpwuid(os.getuid()), grp.getgrgid(os.getgid())
        return (
            f"user {user.pw_name} {group.gr_name};\n"
            "daemon off; master_process off; pid pid; error_log stderr;\n"
            f"events {{}}\nhttp {{\naccess_log off;\n{temporary}{text}\n}}\n"
        )

    def _command(self, server: ClusterNode) -> Sequence[str]:
        directory = str(server._directory)
        return [str(self._path), "-e", "stderr", "-p", directory, "-c", "configuration"]


class Caddy(ReverseProxy):
    program, release = "caddy", "2"

    def _render_config(self, text: str) -> str:
        return f"{{\nadmin off\npersist_config off\nauto_https disable_redirects\n}}\n{text}\n"

    def _command(self, server: ClusterNode) -> Sequence[str]:
        command = [str(self._path), "run", "--config", "configuration", "--adapter", "caddyfile"]
        return ["env", f"HOME={server._directory}", "XDG_DATA_HOME=", "XDG_CONFIG_HOME=", *command]
