"""Supervision of local server processes, for demos and tests.

Each server runs without root or Docker, listens on 127.0.0.1, and has its own subdirectory of a
shared directory. If this process dies for any reason, a watchdog shell kills the servers and
deletes the directory. Only processes started here are ever signalled, by their pid.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar, Self

from ..errors import ConfigurationError, one_line
from ..runtime.posix import require_posix

# Suspending a process, to simulate a server that hangs

MAX_SUSPEND_SECONDS = 60.0
_SUSPEND_POLL_SECONDS = 0.001
_PROC = Path("/proc")
_HALTED_STATES = frozenset("TtZX")  # stopped, stopped by a debugger, or exited


def suspend_process(pid: int) -> None:
    """Send SIGSTOP, and wait until all threads of the process have stopped or it has exited.

    Raises `TimeoutError` after `MAX_SUSPEND_SECONDS`.

    `kill` returns before SIGSTOP takes effect. The kernel wakes one thread to stop the others, and
    these keep serving requests until that thread is scheduled. This function therefore waits until
    every thread has stopped. It reads /proc on Linux, and runs `ps` on other systems such as macOS.
    """
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + MAX_SUSPEND_SECONDS
    while not is_process_stopped(pid):
        if time.monotonic() > deadline:
            raise TimeoutError(f"process {pid} still runs {MAX_SUSPEND_SECONDS:g} s after SIGSTOP")
        time.sleep(_SUSPEND_POLL_SECONDS)


def suspend_tree(pid: int) -> list[int]:
    """Suspend a process and all its descendants, and return their pids for `resume_processes`."""
    suspended: list[int] = []
    generation = [pid]
    while generation:
        for each in generation:
            suspend_process(each)
        suspended += generation
        generation = child_pids(*generation)  # complete, since a stopped process cannot fork
    return suspended


def resume_processes(pids: Iterable[int]) -> None:
    """Send SIGCONT to those of the processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def is_process_stopped(pid: int) -> bool:
    """Return whether no thread of the process can run, because it is stopped or has exited."""
    if _has_proc():
        states = [state for _, _, state in _read_proc(_PROC / str(pid) / "task")]
    else:
        states = [state for each, _, state in _run_ps() if each == pid]
    return _HALTED_STATES.issuperset(states)


def child_pids(*parents: int) -> list[int]:
    """Return the pids of the children of the given processes."""
    processes = _read_proc(_PROC) if _has_proc() else _run_ps()
    return [pid for pid, parent, _ in processes if parent in parents]


def _has_proc() -> bool:
    return (_PROC / "self" / "task").is_dir()


def _read_proc(directory: Path) -> list[tuple[int, int, str]]:
    """Return the id, parent pid and state of each process or thread in a directory of /proc."""
    rows = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for name in filter(str.isdigit, os.listdir(directory)):
            with suppress(OSError, ValueError):  # it has just exited
                stat = (directory / name / "stat").read_bytes()
                state, parent, _ = stat.rpartition(b")")[2].split(maxsplit=2)
                rows.append((int(name), int(parent), state.decode()))
    return rows


def _run_ps() -> list[tuple[int, int, str]]:
    """Return the pid, parent pid and state of every process."""
    command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state="]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    rows = map(str.split, output.splitlines())
    return [(int(pid), int(parent), state[0]) for pid, parent, state in rows]


# Starting and stopping servers

MAX_START_SECONDS = 90.0
MAX_STOP_SECONDS = 60.0
_MAX_START_ATTEMPTS = 3
_POLL_SECONDS = 0.01
_PORT_IN_USE = "address already in use"
LOG_TAIL_BYTES = 4000
# Below the ephemeral port range. Otherwise a client that connects to a stopped server could be
# assigned the server's port, and connect to itself.
_PORTS = range(20000, 32768)
# Reads the servers' pids whenever they change. End of input means that this process has ended.
_WATCHDOG = """
while read line; do servers=$line; done
[ -n "$servers" ] && kill "-$2" $servers 2>/dev/null && sleep 1
rm -rf "$1"
"""


def free_ports(count: int) -> list[int]:
    """Return `count` distinct ports that are currently free."""
    ports: list[int] = []
    while len(ports) < count:
        port = random.choice(_PORTS)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in ports:
                ports.append(port)
    return ports


class ProcessGroup:
    """The directory of a group of servers, and the watchdog shell that cleans up after them.

    A temporary directory is created unless one is given. The watchdog runs as `user`, and stops the
    servers with `stop_signal`.
    """

    parent: ClassVar[Path | None] = None
    """The location of new temporary directories. Default: the system's."""

    def __init__(
        self,
        name: str,
        directory: Path | None = None,
        *,
        stop_signal: str = "KILL",
        user: int | None = None,
    ) -> None:
        self.directory = directory or Path(
            tempfile.mkdtemp(prefix=f"syncpoint-{name}-", dir=self.parent)
        )
        self._alive: set[int] = set()
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, "sh", str(self.directory), stop_signal],
            stdin=subprocess.PIPE,
            cwd="/",
            start_new_session=True,
            bufsize=0,
            user=user,
        )

    def track(self, process_id: int, *, alive: bool) -> None:
        """Add or remove a process that the watchdog kills if this process dies."""
        (self._alive.add if alive else self._alive.discard)(process_id)
        assert self._watchdog.stdin is not None
        with suppress(OSError):
            self._watchdog.stdin.write(" ".join(map(str, self._alive)).encode() + b"\n")

    def close(self) -> None:
        """Delete the directory. The servers must have been stopped."""
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.close()  # at end of input the watchdog deletes the directory and exits
        self._watchdog.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


class Startable(ABC):
    """Base class for a context manager that calls `start` on entry and `close` on exit."""

    @abstractmethod
    def start(self) -> Self: ...

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *_: object) -> None:
        self.close()


class ServerProcess:
    """A restartable server process, with a directory that holds its data and its log."""

    port = 0
    host = "127.0.0.1"
    _process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def process_id(self) -> int | None:
        """The pid of the server's main process, or None if it is stopped."""
        return self._process.pid if self._process is not None else None

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def _directory(self) -> Path:
        raise NotImplementedError

    def log_tail(self) -> str:
        """Return the end of the server's output since its last start, for error messages."""
        with suppress(OSError), (self._directory / "log").open("rb") as log:
            log.seek(0, os.SEEK_END)
            log.seek(max(0, log.tell() - LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").strip() or "(its log is empty)"
        return "(it wrote no log)"


class ClusterNode(ServerProcess):
    """One server of an `EmbeddedCluster`. Methods block.

    Data and ports are kept across `stop`, `kill` and another `start`.
    """

    def __init__(self, all_of_them: EmbeddedCluster[Any], number: int) -> None:
        # `all_of_them` is the cluster. `Broker` was released with this parameter name.
        self.number = number
        self._cluster = all_of_them
        self._suspended: list[int] = []

    def start(self) -> Self:
        """Start the server unless it is running, and wait until it is ready.

        Raises `ConfigurationError` with the end of its log if it fails to start, or if too few
        other nodes are running for a quorum.
        """
        self._cluster._start([self])
        return self

    def stop(self) -> bool:
        """Stop the server with SIGTERM, then SIGKILL after a timeout. Idempotent.

        Returns whether SIGTERM was enough.
        """
        self._terminate()
        return self._wait()

    def kill(self) -> None:
        """Simulate a crash with SIGKILL, and wait for the process to exit."""
        self._signal(signal.SIGKILL)
        self._wait()

    def pause(self) -> None:
        """Suspend the server with SIGSTOP, and wait until its threads and children have stopped.

        It keeps its connections but does not respond.
        """
        if self._process is not None and self.is_running:
            self._suspended = suspend_tree(self._process.pid)

    def resume(self) -> None:
        """Continue a paused server."""
        descendants, self._suspended = self._suspended[1:], []
        resume_processes(descendants)
        self._signal(signal.SIGCONT)

    def restart(self) -> None:
        """Stop the server if it is running, and start it."""
        self.stop()
        self.start()

    def complaint(self) -> str:
        """Return the last two log lines as one line, without stack frames."""
        lines = self.log_tail().splitlines()
        return one_line(" ".join([line for line in lines if not line[:1].isspace()][-2:]))

    def wait_until(self, serves: Callable[[], bool], give_up: float, what: str) -> None:
        """Poll until `serves` returns True.

        Args:
            serves: The readiness check.
            give_up: The deadline, on the monotonic clock.
            what: The kind of server, for error messages.

        Raises:
            ConfigurationError: The process exited, or the deadline passed.
        """
        while not serves():
            if not self.is_running:
                raise ConfigurationError(f"{what} {self.number} ended: {self.complaint()}")
            if time.monotonic() > give_up:
                raise ConfigurationError(
                    f"{what} {self.number} does not serve after {MAX_START_SECONDS:.0f} s; it "
                    f"takes a majority of the cluster: {self.complaint()}"
                )
            time.sleep(_POLL_SECONDS)

    def __repr__(self) -> str:
        state = "running" if self.is_running else "stopped"
        return f"<{type(self).__name__} {self.number} {self.address} {state}>"

    @property
    def _directory(self) -> Path:
        return self._cluster._process_group.directory / str(self.number)

    def _run(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a command in the server's directory. Its output replaces the log."""
        with (self._directory / "log").open("wb") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                start_new_session=True,
            )

    def _launch(self, command: Sequence[str]) -> None:
        self._process = self._run(command)
        self._cluster._process_group.track(self._process.pid, alive=True)

    def _terminate(self) -> None:
        """Send SIGTERM, and SIGCONT in case the server is paused."""
        self._signal(signal.SIGTERM)
        self.resume()

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def _wait(self) -> bool:
        """Wait for the process to exit. On a timeout, kill it and return False."""
        if self._process is None:
            return True
        self.resume()  # otherwise the children of a killed server would stay suspended
        in_time = True
        try:
            self._process.wait(MAX_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            in_time = False
            self._process.kill()
            self._process.wait()
        self._cluster._process_group.track(self._process.pid, alive=False)
        self._process = None
        return in_time


class EmbeddedCluster[Node: ClusterNode](Startable):
    """A group of one or more local servers. Methods block; from asyncio use `asyncio.to_thread`.

    `name` becomes part of the directory name. Subclasses supply the program.
    """

    def __init__(self, name: str, nodes: Sequence[Node]) -> None:
        self.each = tuple(nodes)
        self._name = name
        self._group: ProcessGroup | None = None

    def start(self) -> Self:
        """Create the cluster if necessary, start all stopped servers, and wait until they are
        ready.

        Raises `ConfigurationError` if the program is unavailable, or with the end of a server's log
        if that server fails to start.
        """
        require_posix("an embedded server", "start the server in a container")
        self.prepare()
        for retries in reversed(range(_MAX_START_ATTEMPTS)):
            is_new = self._group is None
            if is_new:
                self._group = ProcessGroup(self._name)
                for server in self.each:
                    server._directory.mkdir()
                self._configure()
            try:
                self._start(self.each)
                return self
            except ConfigurationError as error:
                # Another process took a port between the search and the start.
                if not (is_new and retries and _PORT_IN_USE in str(error).lower()):
                    raise
                self.close()
        raise AssertionError("the last attempt returns or raises")

    def stop(self) -> None:
        """Stop all servers concurrently, as `ClusterNode.stop` does."""
        for server in self.each:
            server._terminate()
        for server in self.each:
            server._wait()

    def kill(self) -> None:
        """Kill all servers with SIGKILL."""
        for server in self.each:
            server._signal(signal.SIGKILL)
        for server in self.each:
            server._wait()

    def pause(self) -> None:
        """Suspend all servers, as `ClusterNode.pause` does."""
        for server in self.each:
            server.pause()

    def resume(self) -> None:
        """Continue all paused servers."""
        for server in self.each:
            server.resume()

    def restart(self) -> None:
        """Stop the running servers, and start all with the same data and ports."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Kill all servers and delete their data."""
        if self._group is not None:
            self.kill()
            self._group.close()
            self._group = None

    @property
    def is_running(self) -> bool:
        return all(server.is_running for server in self.each)

    def __getitem__(self, index: int) -> Node:
        return self.each[index]

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {', '.join(map(repr, self.each))}>"

    @property
    def _process_group(self) -> ProcessGroup:
        assert self._group is not None
        return self._group

    def _start(self, servers: Sequence[Node]) -> None:
        """Launch those of `servers` that are stopped, and wait until all are ready."""
        if self._group is None:
            raise ConfigurationError("these servers do not exist: start the whole cluster first")
        stopped = [server for server in servers if not server.is_running]
        for server in stopped:
            server._wait()
            server._launch(self._command(server))
        try:
            self._wait_until_ready(servers, time.monotonic() + MAX_START_SECONDS)
        except BaseException:
            for server in stopped:
                server.kill()
            raise

    @abstractmethod
    def prepare(self) -> None:
        """Find or build the program, which may take minutes once. `start` calls this too."""

    @abstractmethod
    def _configure(self) -> None:
        """Assign ports and settings to all servers, whose directories are new and empty."""

    @abstractmethod
    def _command(self, server: Node) -> Sequence[str]:
        """Return the command line of a server, which runs in its own directory."""

    @abstractmethod
    def _wait_until_ready(self, servers: Sequence[Node], deadline: float) -> None:
        """Wait until the servers are ready. Raises `ConfigurationError` at `deadline`."""
