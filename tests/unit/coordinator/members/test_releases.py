"""The comparison of releases, and the selection of members that are too old."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.releases import (
    explain_unsupported,
    find_unsupported,
    select_unsupported,
    sort_releases,
)
from syncpoint.coordinator.version import PREVIOUS_RELEASE, RELEASE
from tests.released.versions import COMMITS

SUPPORTED = ("0.9.0", "0.9.1", "0.9.0+patched", RELEASE, "0.11.0rc1", "0.80.0", "1.0.0", "main")


def test_releases_are_sorted_as_numbers():
    names = ["unknown", "0.3.0 or earlier", "0.9.0", "0.9.2", "0.9.10", "0.10.0", "1.0.0"]
    assert sort_releases(reversed(names)) == names


def test_previous_release_is_the_last_recorded_one():
    recorded = {release.name for release in COMMITS} - {RELEASE}
    assert sort_releases(recorded)[-1] == PREVIOUS_RELEASE


@pytest.mark.parametrize("release", ["", "0.4.0", "0.8.0", "0.8.12"])
def test_member_before_the_previous_release_is_unsupported(release):
    assert select_unsupported({"old": Heartbeat(1, 1, release=release)})


async def test_supported_and_unreadable_members_cause_no_further_read():
    members = {release: Heartbeat(1, 1, release=release) for release in SUPPORTED}
    members["unreadable"] = Heartbeat(0, 0)
    assert await find_unsupported(members, lambda: pytest.fail("the members were read")) == {}


def test_explanation_names_one_member_and_counts_all():
    members = dict.fromkeys("ab", Heartbeat(1, 1, host="web-1", process=4711))
    problem, fix = explain_unsupported(members)
    assert problem.startswith("member a (pid 4711 on web-1) runs release 0.3.0 or earlier")
    assert "2 members are older" in problem and fix.startswith("stop them")
