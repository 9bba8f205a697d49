"""Syncpoint's own event loop keeps the real time under freezegun."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import time, pytest
from syncpoint.coordinator.runtime.loop_thread import LoopThread
loop = LoopThread("test").loop
import freezegun
before = time.monotonic()
with freezegun.freeze_time("2040-01-01"):
    during = loop.time()
assert before <= during <= time.monotonic()
"""


def test_freezegun_may_be_imported_after_the_loop_has_started():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
