"""`syncpoint demo --cluster`, run to completion and interrupted."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys

import pytest

from tests.integration.commands.running import ENVIRONMENT, run_python
from tests.support.tools import ROOT

# The first run on a machine builds etcd.
pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def test_cluster_demo_survives_every_kill() -> None:
    result = run_python("-m", "syncpoint", "demo", "--cluster")
    assert result.returncode == 0, result.stdout + result.stderr
    text = " ".join(result.stdout.split())
    for victim in ("coordinator 1", "etcd number [123]", "the service"):
        assert re.search(f"kill -9: {victim}.*started again: {victim}", text)
    assert re.search(r"[1-9][\d,]* transfers\. Total balance: 40,000\. Nothing is", text)
    in_doubt = re.search(r" the service +[\d.]+ s +([\d.]+) s", result.stdout)
    assert in_doubt is not None and float(in_doubt[1]) > 0
    assert all(len(line) <= 100 for line in result.stdout.splitlines())


def test_interrupted_cluster_demo_stops_its_processes() -> None:
    process = subprocess.Popen(
        [sys.executable, "-m", "syncpoint", "demo", "--cluster"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT, cwd=ROOT,
    )  # fmt: skip
    try:
        assert process.stdout is not None
        ports: list[int] = []
        for line in process.stdout:
            ports += [int(port) for port in re.findall(r"127\.0\.0\.1:(\d+)", line)]
            if "kill -9: coordinator" in line:
                break
        assert len(ports) == 3
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=60)
        assert process.returncode == 130
        assert errors.startswith("syncpoint: interrupted") and errors.count("\n") == 1
    finally:
        process.kill()
        process.communicate()
    for port in ports:
        with socket.socket() as client:
            assert client.connect_ex(("127.0.0.1", port)) != 0
