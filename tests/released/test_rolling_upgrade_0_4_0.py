"""0.9.0 and the present code share members, limits, queues, schedules and due times."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_4_0 import Bakery
from tests.released.version_pairs import ROLLBACK, UPGRADE, list_pairs
from tests.support.marks import long, long_except
from tests.support.waiting import until_blocking

BACKENDS = ("sqlite", "postgresql", "etcd")

both_orders = pytest.mark.parametrize("versions", [UPGRADE, long(ROLLBACK)], indirect=True)


@pytest.mark.parametrize("versions", list_pairs("0.4.0"), indirect=True)
@pytest.mark.parametrize("log_url", long_except(BACKENDS, "etcd"), indirect=True)
def test_bakery_of_killed_version_is_finished(versions, log_url, tmp_path):
    writer, finisher = versions
    bakery = Bakery(tmp_path, log_url)
    bakery.leave(writer)
    bakery.finish(finisher)


@both_orders
@pytest.mark.parametrize("log_url", long_except(BACKENDS, "postgresql"), indirect=True)
def test_running_versions_share_members_and_limit(versions, log_url, tmp_path):
    bakery = Bakery(tmp_path, log_url)
    with bakery.start(versions[0]) as holder:
        for name in ("first", "second"):
            holder.call("bake", name, "north")
            holder.call("wait_for_call", name)
        with bakery.start(versions[1]) as waiter:
            waiter.call("bake", "third", "north")
            waiter.call("wait_for_limit", "third")
            waiter.call("bake", "other key", "south")
            waiter.call("wait_for_call", "other key")
            until_blocking(lambda: count_releases(holder) == count_releases(waiter) == 2)
            assert waiter.call("calls") == ["other key"]
            holder.call("finish_baking")
            waiter.call("finish_baking")
            assert holder.call("result", "third") == "baked"


def count_releases(process):
    members = process.call("command", "members")["members"]
    return len({member["release"] for member in members})


@both_orders
@pytest.mark.parametrize("log_url", long_except(BACKENDS, "sqlite"), indirect=True)
def test_running_worker_gets_saga_and_events_of_client(versions, log_url, tmp_path):
    bakery = Bakery(tmp_path, log_url)
    with (
        bakery.start(versions[0], BAKERY_CLIENT="yes") as client,
        bakery.start(versions[1]) as worker,
    ):
        client.call("enqueue_with_events", "basket", "bread", "cake", "end")
        assert client.call("result", "basket") == ["bread", "cake"]
        assert worker.call("calls") == ["basket"]
