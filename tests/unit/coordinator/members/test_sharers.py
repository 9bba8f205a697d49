"""A member counts as a user of a server unless it is known not to be one."""

from __future__ import annotations

from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.sharers import Sharers, count_server_users


def test_member_that_lists_no_servers_counts_for_each():
    lists = [("a",), ("a", "b"), (), None]
    heartbeats = [Heartbeat(1, 1, servers=servers) for servers in lists]
    assert count_server_users(heartbeats) == {"a": 3, "b": 2}


def test_all_members_share_a_server_that_the_roster_omits():
    sharers = Sharers()
    counts = sharers.register("a"), sharers.register("b")
    sharers.update(5, {"a": 2})
    assert [count() for count in counts] == [2, 5]


def test_adapter_that_names_no_server_may_use_any():
    sharers = Sharers()
    sharers.register("a")
    sharers.update(5, {"a": 2})
    assert sharers.servers == ("a",)
    assert sharers() == 5
    assert sharers.servers is None
