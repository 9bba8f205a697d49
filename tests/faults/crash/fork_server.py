"""A fork server for the crash tests, because a new interpreter for each process is too slow.

The server, `python -m tests.faults.crash.fork_server DESCRIPTOR`, has imported everything but has
no threads, event loop or connections, so each fork behaves like a fresh process.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys
import traceback
from importlib import import_module
from pathlib import Path
from types import TracebackType

import msgspec

from syncpoint._operations import cli
from tests.faults.crash.fault_injection import ControlChannel
from tests.faults.crash.process import Plan, run
from tests.released import versions

ROOT = Path(__file__).parents[3]
LINE_TIMEOUT = 60.0
_MAX_MESSAGE_BYTES = 64 * 1024
_END_ALL = b"end all"
_LAZY_MODULES = (
    "coordinator.members.files",
    "coordinator.members.kv",
    "coordinator.stores.etcd.grpc",
    "participants.orm.sqlalchemy.handover",
)


class ForkedProcess:
    """The test's handle on a forked process. `lines` is its output so far."""

    def __init__(
        self,
        nursery: ForkServer,
        process_id: int,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.id = process_id
        self.lines: list[str] = []
        self._nursery = nursery
        self._reader = reader
        self._writer = writer

    async def until(self, tag: str) -> None:
        """Read until a line starts with `tag`, and fail if the process exits first."""
        has_line = await self.wait_for_line(tag)
        assert has_line, f"the process ended and never said {tag!r}, only {self.lines}"

    async def wait_for_line(self, tag: str) -> bool:
        """Read until a line starts with `tag`. Return False if the process exits first."""
        while not self.tagged_lines(tag):
            if await self.line() is None:
                return False
        return True

    def tagged_lines(self, tag: str) -> list[str]:
        """Return the rest of each line that starts with `tag`."""
        parted = [line.partition(" ") for line in self.lines]
        return [rest for first, _, rest in parted if first == tag]

    def go_on(self) -> None:
        self._writer.write(b"go on\n")

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.id, number)

    async def ended(self) -> int:
        """Read all output and return the exit code, which is negative for a signal."""
        while await self.line() is not None:
            pass
        self._writer.close()
        return self._nursery.exit_code(self.id)

    async def line(self) -> str | None:
        """Return the next line, or None at the end of the output."""
        try:
            async with asyncio.timeout(LINE_TIMEOUT):
                line = await self._reader.readline()
        except ConnectionResetError:  # it was killed with unread input
            line = b""
        except TimeoutError as error:
            error.add_note(f"the process is silent after {self.lines}\n{self._nursery.errors()}")
            raise
        if not line:
            return None
        self.lines.append(line.decode().rstrip("\n"))
        return self.lines[-1]


class ForkServer:
    """Starts processes by forking a warmed-up one, and kills them all on exit.

    They run on the source, or on the recorded `release`.
    """

    def __init__(self, directory: Path, release: str = "") -> None:
        self.release = release
        self._errors = directory / "stderr"
        self._python = [sys.executable]
        self._variables = None
        if release:
            self._python = versions.command("-P")
            installed = versions.install_release(versions.HERE / release)
            self._variables = versions.environment(installed)
            self._variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"

    def __enter__(self) -> ForkServer:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with self._errors.open("wb") as errors:
            self._process = subprocess.Popen(
                [*self._python, "-m", "tests.faults.crash.fork_server", str(theirs.fileno())],
                cwd=ROOT,
                env=self._variables,
                pass_fds=[theirs.fileno()],
                stderr=errors,
            )
        theirs.close()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._socket.close()  # tells the server to exit
        self._process.wait()

    async def start(self, plan: Plan) -> ForkedProcess:
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._socket, [msgspec.json.encode(plan)], [theirs.fileno()])
        process_id = int(self._socket.recv(_MAX_MESSAGE_BYTES))
        reader, writer = await asyncio.open_connection(sock=ours)
        return ForkedProcess(self, process_id, reader, writer)

    def exit_code(self, process_id: int) -> int:
        self._socket.send(b"%d" % process_id)
        return int(self._socket.recv(_MAX_MESSAGE_BYTES))

    def end_all(self) -> None:
        """Kill every process whose exit code has not been collected."""
        self._socket.send(_END_ALL)
        self._socket.recv(_MAX_MESSAGE_BYTES)

    def errors(self) -> str:
        """Return the tail of all processes' stderr."""
        return self._errors.read_text(errors="replace")[-4000:]


def _serve(control: socket.socket) -> None:
    """Fork for each plan, and return exit codes on request."""
    children: set[int] = set()
    while True:
        message, descriptors, _, _ = socket.recv_fds(control, _MAX_MESSAGE_BYTES, 1)
        if not message:
            break
        if message == _END_ALL:
            _kill_children(children)
            control.send(message)
            continue
        if not descriptors:
            process_id, status = os.waitpid(int(message), 0)
            children.remove(process_id)
            control.send(b"%d" % os.waitstatus_to_exitcode(status))
            continue
        process_id = os.fork()
        if process_id == 0:
            control.close()
            _run_child(
                msgspec.json.decode(message, type=Plan), socket.socket(fileno=descriptors[0])
            )
        os.close(descriptors[0])
        children.add(process_id)
        control.send(b"%d" % process_id)
    _kill_children(children)


def _kill_children(children: set[int]) -> None:
    while children:
        process_id = children.pop()
        os.kill(process_id, signal.SIGKILL)
        os.waitpid(process_id, 0)


def _run_child(plan: Plan, connection: socket.socket) -> None:
    """Run the plan in the child, and exit without the parent's cleanup."""
    code = 70
    try:
        run(plan, ControlChannel(connection))
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


def _warm_up() -> None:
    """Trigger the lazy imports, including those of the CLI, whose command fails harmlessly."""
    cli.main(["recover", "--config", str(ROOT / "missing.toml")])
    for name in _LAZY_MODULES:
        import_module(f"syncpoint.{name}")


if __name__ == "__main__":
    _warm_up()
    gc.collect()
    gc.freeze()
    _serve(socket.socket(fileno=int(sys.argv[1])))
