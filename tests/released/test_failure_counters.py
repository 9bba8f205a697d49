"""Earlier releases read the LRA entries and the heartbeats that carry failure counters."""

from __future__ import annotations

import msgspec
import pytest

from syncpoint._operations.lra import journal
from syncpoint._operations.lra.model import ParticipantResponded
from syncpoint._operations.server.monitor.history import TimeSeries
from syncpoint.coordinator.engine.statistics.stats import CoordinatorStats
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters, SagaCounters
from syncpoint.participants.lra.protocol import ParticipantStatus
from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import sys, msgspec
from coordinator.lra.codec import decode
from coordinator.members.base import Beat
print(decode(bytes.fromhex(sys.argv[1]), "run", 3).actions[0].why)
print(msgspec.json.decode(sys.argv[2], type=Beat).tally.committed)
"""


def test_release_0_2_0_ignores_failure_counters(v0_2_0, tmp_path):
    event = ParticipantResponded(0, ParticipantStatus.COMPENSATING, "refused", attempts=16)
    entry = journal.encode(journal.LRAEntry(b"token", 1, (), (event,)), "run", 3)
    counters = MemberCounters(committed=7, sagas=SagaCounters({"completed": 1}, {"step": 2}))
    heartbeat = msgspec.json.encode(Heartbeat(1, 1, counters=counters)).decode()
    assert run(v0_2_0, "-c", PROGRAM, entry.hex(), heartbeat, cwd=tmp_path).split() == [
        "refused",
        "7",
    ]


REWRITE = """
import sys, msgspec
from syncpoint.coordinator.members.saga_counters import SagaCounters
print(msgspec.json.encode(msgspec.json.decode(sys.argv[1], type=SagaCounters)).decode())
"""


def test_release_0_3_0_ignores_undeclared_error_counters(v0_3_0, tmp_path):
    counters = msgspec.json.encode(SagaCounters({"completed": 1}, undeclared={"order": 2}))
    rewritten = run(v0_3_0, "-c", REWRITE, counters.decode(), cwd=tmp_path)
    assert msgspec.json.decode(rewritten, type=SagaCounters) == SagaCounters({"completed": 1})


LATENCY = """
import sys, msgspec
from syncpoint.coordinator.engine.stats import CoordinatorStats
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.server.monitor.timeseries import TimeSeries
history, stats = TimeSeries(), CoordinatorStats()
for text in sys.argv[1:]:
    history.add({"new": msgspec.json.decode(text, type=Heartbeat)}, 0, 0)
    stats.durations.add(45)
    print(msgspec.json.encode(Heartbeat(1, 1, tally=stats.heartbeat_counters())).decode())
print(history.spans[0].quantile(0.5))
"""


def test_latency_histograms_are_exchanged_with_release_0_3_0(v0_3_0, tmp_path):
    stats, history, sent = CoordinatorStats(), TimeSeries(), []
    for _ in range(2):
        stats.durations.add(45)
        stats.failed += 1
        heartbeat = Heartbeat(1, 1, counters=stats.heartbeat_counters(), stalled=3, slot_wait=6)
        sent.append(msgspec.json.encode(heartbeat).decode())
    *received, median = run(v0_3_0, "-c", LATENCY, *sent, cwd=tmp_path).split()
    for text in received:
        history.add({"old": msgspec.json.decode(text, type=Heartbeat)}, 0, 0)
    assert (float(median), history.spans[0].quantile(0.5)) == (10, 15)
