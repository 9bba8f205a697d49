"""Hosts in network namespaces on one bridge, and firewall rules that drop packets between them.

The namespaces have no names and no link to the machine's own network. The kernel removes each one
with its last process and file descriptor, however the run ends.
"""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

CLONE_NEWNET = 0x40000000
SUBNET = "192.0.2"
_LIBC = ctypes.CDLL(None, use_errno=True)


def _check_errno(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _run(*command: str, script: str = "") -> str:
    done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


def _open_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@contextmanager
def _restoring_namespace() -> Iterator[None]:
    previous = _open_namespace()
    try:
        yield
    finally:
        _check_errno(_LIBC.setns(previous, CLONE_NEWNET))
        os.close(previous)


class Host:
    """A network namespace with one address."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        with _restoring_namespace():
            _check_errno(_LIBC.unshare(CLONE_NEWNET))
            self.descriptor = _open_namespace()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Put the sockets and child processes that this thread creates into the namespace."""
        with _restoring_namespace():
            _check_errno(_LIBC.setns(self.descriptor, CLONE_NEWNET))
            yield


Link = tuple[Host, Host]
"""The sender and the receiver of packets."""


class Network(ExitStack):
    """A bridge and its hosts. Inside `with`, the calling thread can reach these hosts only."""

    def __enter__(self) -> Network:
        self._hosts: list[Host] = []
        self._filtering: set[Host] = set()
        with ExitStack() as stack:
            stack.enter_context(_restoring_namespace())
            _check_errno(_LIBC.unshare(CLONE_NEWNET))
            script = f"link add name switch type bridge\naddr add {SUBNET}.1/24 dev switch\n"
            _run("ip", "-batch", "-", script=f"{script}link set switch up\nlink set lo up\n")
            self.push(stack.pop_all())
        return self

    def add_host(self, name: str) -> Host:
        number = len(self._hosts) + 2
        host = Host(name, f"{SUBNET}.{number}")
        self.callback(os.close, host.descriptor)
        self._hosts.append(host)
        namespace = f"/proc/{os.getpid()}/fd/{host.descriptor}"
        outside = (
            f"link add name port{number} type veth peer name eth0 netns {namespace}\n"
            f"link set port{number} master switch up\n"
        )
        _run("ip", "-batch", "-", script=outside)
        inside = f"addr add {host.address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        with host.entered():
            _run("ip", "-batch", "-", script=inside)
        return host

    def cut(self, links: Iterable[Link]) -> None:
        """Drop packets when they arrive, so that the sender gets no error."""
        senders: dict[Host, list[str]] = {}
        for sender, receiver in links:
            senders.setdefault(receiver, []).append(sender.address)
        for receiver, addresses in senders.items():
            rules = "".join(f"ip saddr {address} counter drop; " for address in addresses)
            chain = f"chain input {{ type filter hook input priority 0; {rules}}}"
            with receiver.entered():
                _run("nft", "-f", "-", script=f"table ip partition {{\n{chain}\n}}\n")
            self._filtering.add(receiver)

    def heal(self) -> int:
        """Remove all rules and return the number of packets that they dropped."""
        dropped = 0
        while self._filtering:
            with self._filtering.pop().entered():
                rules = _run("nft", "list", "table", "ip", "partition")
                _run("nft", "delete", "table", "ip", "partition")
            dropped += sum(map(int, re.findall(r"packets (\d+)", rules)))
        return dropped
