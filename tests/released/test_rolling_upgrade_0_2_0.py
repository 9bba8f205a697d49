"""0.9.0 and the present code share a log, and finish each other's work."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.lra_scenario import Daemon, serve_participants
from tests.released.processes import Process
from tests.released.scenario_0_2_0 import Depot, check_takeover, raises, waits_for
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking

pytestmark = pytest.mark.parametrize(
    "log_url", ["sqlite", long("postgresql"), long("etcd")], indirect=True
)


@pytest.mark.long
def test_release_finishes_work_of_present_code(depot: Depot, v0_9_0: Path, present: Path) -> None:
    """The opposite direction is in `test_data_0_2_0.py`."""
    check_takeover(depot, writer=present, finisher=v0_9_0)


def test_running_versions_share_keys_locks_and_sagas(
    depot: Depot, v0_9_0: Path, present: Path
) -> None:
    with depot.start(v0_9_0) as old, depot.start(present) as new:
        for name, owner, other in (("old", old, new), ("new", new, old)):
            check_keys(name, owner, other)
            check_locks(depot, name, owner, other)
            check_saga(name, owner, other)
    bookings = [name for name, _ in query(depot.accounts, "TABLE booking")]
    expected = ("pay", "first holder", "second holder", "stamp", "stamp", "charge")
    assert sorted(bookings) == sorted(f"{a} {b}" for a in expected for b in ("old", "new"))


def check_keys(name: str, owner: Process, other: Process) -> None:
    assert owner.call("pay", f"pay {name}") == other.call("pay", f"pay {name}")
    with raises("IdempotencyKeyConflict"):
        other.call("pay", f"pay {name}", 8)


def check_locks(depot: Depot, name: str, owner: Process, other: Process) -> None:
    first_token = owner.call("acquire", name, 3600, 0)
    owner.call("write_fenced", name, f"first holder {name}")
    with raises("LockTimeout"):
        other.call("acquire", name, 3600, 0)
    owner.call("unlock", name)

    expired_token = owner.call("acquire", name, 0.2, 0)
    token = other.call("acquire", name, 3600, 60)
    other.call("write_fenced", name, f"second holder {name}")
    assert first_token < expired_token < token == depot.fence_token(name)
    with raises("LockLost"):
        owner.call("write_fenced", name, f"expired holder {name}")


def check_saga(name: str, owner: Process, other: Process) -> None:
    owner.call("start", "purchase", name, False)
    waits_for(other, name, "approved")
    with raises("LockTimeout"):
        other.call("acquire", f"purchase/{name}", 3600, 0)
    other.call("start", "purchase", name, False)  # the same saga, not a second run
    other.call("send", name, "approved", {"by": "ada"}, "approval")
    owner.call("send", name, "paid", 1, "deposit")
    other.call("send", name, "paid", 1, "deposit")  # a duplicate
    other.call("send", name, "paid", 2, "balance")
    assert other.call("saga", name, "result") == {"name": name, "amount": 102}


def test_running_daemons_share_an_lra(
    log_url: str, v0_9_0: Path, present: Path, tmp_path: Path
) -> None:
    with (
        serve_participants() as participants,
        Daemon(v0_9_0, tmp_path, log_url, participants) as old,
        Daemon(present, tmp_path, log_url, participants) as new,
    ):
        for name, starter, closer in (("old", old, new), ("new", new, old)):
            lra = starter.request("POST", "start").text
            closer.on(lra, "PUT", headers=participants.link(f"{name} first"))
            starter.on(lra, "PUT", headers=participants.link(f"{name} second"))
            assert closer.on(lra, "PUT", "/close") in ("Closing", "Closed")
            until_blocking(lambda at=starter, lra=lra: at.on(lra, "GET", "/status") == "Closed")
            for position in ("first", "second"):
                assert participants.calls[f"{name} {position}"][0] == ("complete", lra, "")
