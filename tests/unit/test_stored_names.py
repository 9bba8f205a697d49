"""Fields keep their stored spelling and order, whatever their Python names are."""

from __future__ import annotations

import msgspec

from syncpoint._operations.admin.roles import Role
from syncpoint._operations.lra.model import LRAOutcome, OutcomeRequested
from syncpoint._operations.server.audit import AuditEntry
from syncpoint.coordinator.members.base import DrainOrder, Heartbeat, MemberCounters
from syncpoint.coordinator.members.keys import decode_heartbeat, encode_heartbeat

HEARTBEAT = Heartbeat(
    clock_ms=1,
    count=2,
    in_flight=[],
    sweeps=[],
    counters=MemberCounters(durations=(3,), long_durations=(4,)),
    drain_order=DrainOrder(5, drains=True),
    transaction_count=6,
    reads_metadata=True,
    awaited_locks={"stock": 7.0},
    keeps_due_times=True,
)
STORED_HEARTBEAT = {
    "clock_ms": 1,
    "count": 2,
    "in_flight": [],
    "sweeps": [],
    "tally": {
        "committed": 0,
        "aborted": 0,
        "unknown": 0,
        "took": [3],
        "recovered": 0,
        "sagas": None,
        "took_long": [4],
        "failed": 0,
        "deadlocks": 0,
    },
    "obeys": {"number": 5, "drains": True, "by": "", "reason": "", "given_ms": 0},
    "orders": {},
    "working": 6,
    "host": "",
    "process": 0,
    "is_daemon": False,
    "reads_notes": True,
    "awaits": {"stock": 7.0},
    "failure_detection_timeout": 1.0,
    "service": "",
    "stalled": 0,
    "slot_wait": 0.0,
    "reports_waits": False,
    "newest_id": "",
    "keeps_marks": True,
    "offers": [],
    "origin": [0, ""],
    "connections": [],
    "release": "",
    "write_interval": 0.0,
    "seniority": 0,
    "is_disconnected": False,
    "counts_since_ms": 0,
    "saga_slots": 0,
    "saga_slots_used": 0,
    "saga_workers": None,
    "problems": [],
    "unreachable": None,
}
"""As 0.9.0 stores it."""
ADDED_TO_HEARTBEAT = {
    "tally": STORED_HEARTBEAT["tally"] | {"rejected": 0},
    "takes_backup": False,
    "followed_backups": {},
}


def test_heartbeat_in_a_file_keeps_its_bytes():
    rare = {"calls": [], "silent_work": {}}
    stored = msgspec.msgpack.encode(STORED_HEARTBEAT | ADDED_TO_HEARTBEAT | rare)
    assert msgspec.msgpack.encode(HEARTBEAT) == stored
    assert decode_heartbeat(stored) == HEARTBEAT


def test_heartbeat_of_0_9_0_is_read():
    assert decode_heartbeat(msgspec.msgpack.encode(STORED_HEARTBEAT)) == HEARTBEAT


def test_heartbeat_in_a_shared_log_keeps_its_bytes():
    last = "tally", "saga_slots_used", "working", "slot_wait", "newest_id", "count", "clock_ms"
    fields = STORED_HEARTBEAT | ADDED_TO_HEARTBEAT
    first = [name for name in fields if name not in last]
    stored = msgspec.msgpack.encode({name: fields[name] for name in (*first, *last)})
    assert encode_heartbeat(HEARTBEAT) == stored
    assert decode_heartbeat(stored) == HEARTBEAT


def test_lra_outcome_keeps_its_bytes():
    event = OutcomeRequested(outcome=LRAOutcome.CANCEL)
    assert msgspec.msgpack.encode(event) == msgspec.msgpack.encode(["told", "cancel", False, ""])


def test_audit_entry_keeps_its_bytes():
    entry = AuditEntry(1, 2, "ann", Role.ADMIN, "token", "abort", "7f", "stuck", "", None, "0")
    assert msgspec.json.encode(entry) == (
        b'{"number":1,"at_ms":2,"by":"ann","role":"admin","way":"token","action":"abort",'
        b'"target":"7f","reason":"stuck","outcome":"","of":null,"previous":"0","targets":[],'
        b'"source":"","origin":"","hash":""}'
    )
