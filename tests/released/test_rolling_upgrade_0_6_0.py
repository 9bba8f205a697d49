"""The present code finishes a release's remote sagas, delegated commits and seals."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Status
from tests.released.scenario_0_6_0 import Market
from tests.released.version_pairs import list_pairs
from tests.support.marks import long, long_except
from tests.support.servers.postgres import new_database, query

pytestmark = pytest.mark.parametrize("versions", list_pairs("0.6.0"), indirect=True)


@pytest.mark.parametrize(
    "log_url", long_except(("sqlite", "postgresql", "etcd"), "postgresql"), indirect=True
)
def test_market_of_other_version_is_finished(versions, log_url, present, tmp_path):
    writer, finisher = versions
    market = Market(tmp_path, log_url)
    market.leave(writer)
    market.run_command(present, "check", "--rollback-to", "0.9.0")
    if log_url.startswith("postgresql"):
        market.run_command(finisher, "log", "restored", "--seal", market.seal(writer))
    market.finish(finisher)


@pytest.mark.parametrize("log_url", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("point", "status", "bookings"),
    [
        ("one-phase:after", Status.COMMITTED, [("slow",)]),
        long("one-phase:before", Status.ABORTED, []),
    ],
)
def test_delegated_commit_of_other_version_is_recovered(
    versions, log_url, point, status, bookings, postgres_server, present, tmp_path
):
    writer, finisher = versions
    database = new_database(postgres_server)
    market = Market(tmp_path, log_url, STOCK_URL=database)
    transaction = market.interrupt_delegated_commit(writer, point)
    market.run_command(present, "check", "--rollback-to", "0.9.0")
    market.run_command(finisher, "drain", "--keep-log")
    assert query(database, "SELECT name FROM booking") == bookings
    with Coordinator(log_url, cluster="market").blocking as coordinator:
        assert coordinator.status(transaction) is status
