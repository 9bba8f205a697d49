"""A service under load follows the upgrade guide step by step, from 0.9.0 and back to it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncpoint.coordinator.version import RELEASE
from tests.released.scenario_bookshop import ROLES, TIMEOUT, Bookshop
from tests.support.servers.postgres import gids, new_database, new_log, query
from tests.support.waiting import until_blocking

pytestmark = pytest.mark.long

OLD = "0.9.0"
MUST_CHANGE = 2
ROLLBACK_BLOCKED = 3
HANDOVERS = """
SELECT orders.release, effect.release, plan LIKE '%using'
  FROM orders JOIN effect ON order_id = id WHERE name IN ('charged', 'released')
"""
"""For each saga: the releases that enqueued and ended it, and whether it used the saga outbox."""


@pytest.fixture
def bookshop(v0_9_0, postgres_server, broker, tmp_path) -> Iterator[Bookshop]:
    """A bookshop with the tables of 0.9.0. Its log is in another database, so it prepares."""
    bookshop = Bookshop(tmp_path, new_database(postgres_server), new_log(postgres_server), broker)
    bookshop.run_command(v0_9_0, "schema", "--apply")
    with bookshop.cleanup:
        yield bookshop


@pytest.mark.timeout(1800)
def test_upgrade_and_rollback_under_load_have_each_effect_once(bookshop, v0_9_0, present):
    for role in ROLES:
        bookshop.start(role, v0_9_0)
    with bookshop.load():
        bookshop.wait_for_progress()
        upgrade(bookshop, v0_9_0, present)
        roll_back(bookshop, v0_9_0, present)
    bookshop.finish_work(v0_9_0)

    handovers = Counter(query(bookshop.database, HANDOVERS))
    print("responses:", Counter(bookshop.responses.values()), "sagas:", handovers)
    assert bookshop.find_violations() == set()
    assert not gids(bookshop.database)
    assert {(OLD, RELEASE, False), (RELEASE, OLD, False), (RELEASE, OLD, True)} <= set(handovers)


def upgrade(bookshop: Bookshop, old: Path, new: Path) -> None:
    """Follow "Rolling upgrade"."""
    # 1. Prepare the code, and deploy it on 0.9.0.
    bookshop.edit_code("parking")
    bookshop.deploy(old)

    # 2. Check.
    report = bookshop.run_command(new, "check", codes=(MUST_CHANGE,))
    assert "syncpoint outbox create" in report

    # 3. Migrate.
    bookshop.run_command(new, "recover", "--wait", "60")
    bookshop.run_command(new, "schema", "--apply")
    bookshop.run_command(new, "check")
    bookshop.wait_for_progress()

    # 4. Deploy.
    for role in ROLES:
        assert OLD in bookshop.list_releases(new)
        bookshop.replace(role, new)
    assert bookshop.list_releases(new) == {RELEASE}

    # 5. Recover.
    bookshop.run_command(new, "recover", "--wait", "60")
    bookshop.approve_held_orders(limit=10)  # the others wait for the return of 0.9.0

    # 6. Use new features.
    bookshop.edit_code("using")
    bookshop.deploy(new)


def roll_back(bookshop: Bookshop, old: Path, new: Path) -> None:
    """Follow "Roll back an upgrade"."""
    # 1. Prepare the code, and deploy it on this release.
    bookshop.edit_code("rollback")
    bookshop.deploy(new)

    # 2. Check that nothing blocks the rollback.
    def is_unblocked() -> bool:
        codes = 0, ROLLBACK_BLOCKED
        return "Nothing" in bookshop.run_command(new, "check", "--rollback-to", OLD, codes=codes)

    until_blocking(is_unblocked, timeout=TIMEOUT)

    # 3. Check with 0.9.0.
    bookshop.run_command(old, "check")

    # 4. Deploy.
    bookshop.deploy(old)
    assert bookshop.list_releases(old) == {OLD}

    # 5. Recover.
    bookshop.run_command(old, "recover", "--wait", "60")


def test_checker_reports_planted_faults(bookshop, v0_9_0):
    bookshop.start("web-1", v0_9_0)
    _, lost, repeated, charged_twice = (bookshop.place_order("global") for _ in range(4))
    aborted = bookshop.place_order("global withdrawn")
    without_saga = bookshop.place_order("local")
    insert_record = "INSERT INTO syncpoint_outbox (participant, topic, value) VALUES"
    faults = (
        f"DELETE FROM syncpoint_outbox WHERE value = '{lost}'",
        f"{insert_record} ('events', '{bookshop.orders_topic}', '{repeated}')",
        f"{insert_record} ('events', '{bookshop.orders_topic}', '{aborted}')",
        f"INSERT INTO effect VALUES ('{charged_twice}', 'charged')",
        f"UPDATE orders SET plan = 'local using' WHERE id = '{without_saga}'",
    )
    for fault in faults:
        query(bookshop.database, fault)
    bookshop.start("worker-1", v0_9_0)
    bookshop.finish_work(v0_9_0)

    assert bookshop.find_violations() == {
        f"{lost} was delivered 0 times",
        f"{lost} was receipted 0 times",
        f"{repeated} was delivered 2 times",
        f"{repeated} was receipted 2 times",
        f"{aborted} was delivered 1 times",
        f"{aborted} was receipted 1 times",
        f"{charged_twice} was charged 2 times",
        f"{without_saga} was reserved 0 times",
        f"{without_saga} was charged 0 times",
    }
