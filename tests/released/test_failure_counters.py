"""Earlier releases read the LRA entries and the heartbeats that carry failure counters."""

from __future__ import annotations

import msgspec
import pytest

from syncpoint.coordinator.lra import journal
from syncpoint.coordinator.lra.model import ParticipantResponded
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters
from syncpoint.coordinator.members.saga_counters import SagaCounters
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


def test_release_0_2_0_ignores_failure_counters(second, tmp_path):
    event = ParticipantResponded(0, ParticipantStatus.COMPENSATING, "refused", attempts=16)
    entry = journal.encode(journal.LRAEntry(b"token", 1, (), (event,)), "run", 3)
    counters = MemberCounters(committed=7, sagas=SagaCounters({"completed": 1}, {"step": 2}))
    heartbeat = msgspec.json.encode(Heartbeat(1, 1, tally=counters)).decode()
    assert run(second, "-c", PROGRAM, entry.hex(), heartbeat, cwd=tmp_path).split() == [
        "refused",
        "7",
    ]


REWRITE = """
import sys, msgspec
from syncpoint.coordinator.members.saga_counters import SagaCounters
print(msgspec.json.encode(msgspec.json.decode(sys.argv[1], type=SagaCounters)).decode())
"""


def test_release_0_3_0_ignores_undeclared_error_counters(third, tmp_path):
    counters = msgspec.json.encode(SagaCounters({"completed": 1}, undeclared={"order": 2}))
    rewritten = run(third, "-c", REWRITE, counters.decode(), cwd=tmp_path)
    assert msgspec.json.decode(rewritten, type=SagaCounters) == SagaCounters({"completed": 1})
