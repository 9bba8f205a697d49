"""The table of what each release can do."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.releases import (
    EARLIER_RELEASES,
    Feature,
    all_support,
    describe_release,
    release_supports,
    sort_releases,
    supports,
)
from syncpoint.coordinator.version import RELEASE
from tests.support.tools import ROOT

UNKNOWN_NAMES = ("0.3.0", "0.4.1", "0.5.0rc1", "0.40.0", "99.0.0", "main")


@pytest.mark.parametrize(
    ("feature", "lacking"),
    [
        (Feature.DUTIES, [""]),
        (Feature.DUTY_FAILURE_REPORTS, ["", "0.4.0"]),
        (Feature.PURGED_RANGES, ["", "0.4.0"]),
        (Feature.SHARED_RETENTION, ["", "0.4.0"]),
        (Feature.STEP_KEYS, ["", "0.4.0"]),
        (Feature.DELEGATION, ["", "0.4.0", "0.5.0"]),
    ],
)
def test_member_lacks_a_feature_only_if_its_release_is_missing_or_known_to(feature, lacking):
    names = ("", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", RELEASE, *UNKNOWN_NAMES)
    members = [Heartbeat(1, 1, release=name) for name in names]
    assert [member.release for member in members if not supports(member, feature)] == lacking


@pytest.mark.parametrize("release", ["", "0.4.0", RELEASE, "99.0.0"])
@pytest.mark.parametrize(
    ("feature", "fields"),
    [
        (Feature.SHARED_METADATA, {"reads_metadata": True}),
        (Feature.DUE_TIMES, {"keeps_due_times": True}),
        (Feature.WORKER_REPORTS, {"saga_workers": ()}),
        (Feature.REACHABILITY_REPORTS, {"unreachable": ()}),
    ],
)
def test_announced_feature_depends_only_on_its_field(feature, fields, release):
    assert supports(Heartbeat(1, 1, release=release, **fields), feature)
    assert not supports(Heartbeat(1, 1, release=release), feature)


def test_all_support_fails_for_one_older_or_unreadable_member():
    current = Heartbeat(1, 1, release=RELEASE)
    assert all_support([], Feature.STEP_KEYS)
    assert all_support([current, Heartbeat(1, 1, release="0.5.0")], Feature.STEP_KEYS)
    assert not all_support([current, Heartbeat(1, 1, release="0.4.0")], Feature.STEP_KEYS)
    assert not all_support([current, Heartbeat(0, 0)], Feature.STEP_KEYS)


def test_table_adds_every_feature_between_the_first_and_the_running_release():
    assert [feature for feature in Feature if release_supports("0.1.0", feature)] == []
    assert [feature for feature in Feature if not release_supports(RELEASE, feature)] == []


def test_releases_are_sorted_as_numbers():
    names = ["unknown", "0.2.0 or 0.3.0", "0.9.0", "0.9.2", "0.9.10", "0.10.0", "1.0.0"]
    assert sort_releases(reversed(names)) == names


def test_table_is_sorted_and_ends_with_the_running_release():
    assert sort_releases([RELEASE, *EARLIER_RELEASES]) == [*EARLIER_RELEASES, RELEASE]


def test_table_has_every_recorded_release():
    recorded = {path.parent.name for path in ROOT.glob("tests/released/*/source.tar.xz")}
    assert set(EARLIER_RELEASES) == recorded - {RELEASE}


@pytest.mark.parametrize(
    ("member", "described"),
    [
        (Heartbeat(1, 1), "0.1.0"),
        (Heartbeat(1, 1, reads_metadata=True), "0.2.0 or 0.3.0"),
        (Heartbeat(1, 1, reads_metadata=True, service="shop"), "0.3.0"),
        (Heartbeat(1, 1, service="shop", release="99.0.0"), "99.0.0"),
    ],
)
def test_describe_release_infers_a_missing_name_from_other_fields(member, described):
    assert describe_release(member) == described
