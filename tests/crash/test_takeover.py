"""Daemons promptly recover a killed coordinator's branches. `tests.torture.takeover` times it."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from tests.crash.place import Place
from tests.support.etcd import new_prefix
from tests.torture.takeover import daemons_on, kill_one, share


async def test_daemons_end_what_a_killed_coordinator_held(
    place: Place, etcd_three: EmbeddedEtcd, capsys: pytest.CaptureFixture[str]
) -> None:
    log = etcd_three.url(new_prefix())
    with daemons_on(log, place, daemons=2):
        takeover = await kill_one(place, log, transactions=40)
    with capsys.disabled():
        print(f"\nfirst branch after {takeover.first:.2f} s, last after {takeover.last:.2f} s")
    assert 0 < takeover.first <= takeover.last


def test_the_share_of_a_hundred_is_never_too_good() -> None:
    seconds = [float(number) for number in range(20, 0, -1)]
    assert [share(seconds, 50), share(seconds, 99), share(seconds[:1], 99)] == [10, 20, 20]
