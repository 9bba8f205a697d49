"""Suspending a process returns only when its threads and descendants have stopped."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from syncpoint.coordinator.embedded import process
from syncpoint.coordinator.embedded.process import (
    ClusterNode,
    EmbeddedCluster,
    child_pids,
    is_process_stopped,
    suspend_process,
)
from tests.support.waiting import until_blocking

THREE_GENERATIONS = """
import os, threading
if os.fork() == 0:
    os.fork()
threading.Thread(target=threading.Event().wait).start()
"""
# The parent cannot handle a signal before its child has opened the pipe and started the program.
SLOW_TO_STOP = """
import os, sys, threading
opening = (os.POSIX_SPAWN_OPEN, 0, sys.argv[1], os.O_RDONLY, 0)
os.posix_spawn("/bin/sh", ["sh", "-c", ""], {}, file_actions=[opening])
threading.Event().wait()
"""


class Script(EmbeddedCluster[ClusterNode]):
    """A Python program as a server, which is ready once it has a number of descendants."""

    def __init__(self, descendants: int, *arguments: str) -> None:
        super().__init__("script", [ClusterNode(self, 1)])
        self._descendants, self._arguments = descendants, arguments

    def pids(self) -> list[int]:
        pids = [self[0].process_id]
        for pid in pids:  # the list grows during the loop
            pids += child_pids(pid)
        return pids

    def prepare(self) -> None: ...

    def _configure(self) -> None: ...

    def _command(self, server: ClusterNode) -> Sequence[str]:
        return [sys.executable, "-S", "-c", *self._arguments]

    def _wait_until_ready(self, servers: Sequence[ClusterNode], deadline: float) -> None:
        until_blocking(lambda: len(self.pids()) > self._descendants)

    def close(self) -> None:
        if self[0].is_running:
            with suppress(ProcessLookupError):
                os.killpg(self[0].process_id, signal.SIGKILL)
        super().close()


@pytest.fixture(autouse=True, params=["proc", "ps"])
def source_of_states(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    if request.param == "ps":
        monkeypatch.setattr(process, "_PROC", tmp_path)


@pytest.fixture
def family() -> Iterator[Script]:
    with Script(2, THREE_GENERATIONS) as script:
        yield script


def test_pause_stops_all_descendants_and_resume_continues_them(family: Script) -> None:
    pids = family.pids()
    for _ in range(2):
        assert not any(map(is_process_stopped, pids))
        family.pause()
        family.pause()
        assert list(map(is_process_stopped, pids)) == [True] * 3
        family.resume()


def test_pause_waits_for_signal_to_take_effect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with Script(1, SLOW_TO_STOP, str(pipe)) as script:
        with monkeypatch.context() as patch:
            patch.setattr(process, "MAX_SUSPEND_SECONDS", 0.01)  # timing: it cannot stop yet
            with pytest.raises(TimeoutError, match=f"process {script[0].process_id} still runs"):
                script.pause()
        pipe.write_bytes(b"")
        script.pause()
        assert is_process_stopped(script[0].process_id)


def test_suspending_exited_process_returns() -> None:
    with Script(0, "") as script:
        pid = script[0].process_id
        until_blocking(lambda: is_process_stopped(pid))
        suspend_process(pid)  # a zombie
        script.stop()
        script.pause()
