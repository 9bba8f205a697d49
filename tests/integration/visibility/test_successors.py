"""Work that follows a commit sees its rows (I13), and unrelated work does not wait for them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from syncpoint._demo.environment import run_servers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.stores.logs import LOGS, new_log_url
from tests.integration.visibility.application import SUCCESSORS
from tests.integration.visibility.scenario import FAULTS, Scenario, Servers
from tests.support.marks import long_except
from tests.support.servers.postgres import new_database

pytestmark = pytest.mark.usefixtures("no_periodic_sweeps")  # in the called service


@pytest.fixture(scope="module")
def large_servers():
    """Two servers on which each coordinator's share is enough to keep every commit open."""
    settings = {"max_connections": "300", "fsync": "off"}
    pair = [EmbeddedServer(settings, max_prepared_transactions=500) for _ in range(2)]
    with run_servers(*pair):
        yield pair


@pytest.fixture
def servers(large_servers, broker):
    """The log is in `home`, and `data` is on another server."""
    home, data = (new_database(server.start()) for server in large_servers)
    return Servers(home, home, data, large_servers[1], broker)


def covered_by(fault):
    """Return the successors that must see their row. Kafka's commit waits only for a while."""
    return SUCCESSORS if fault == "slow" else SUCCESSORS - {"foreign_consumer"}


@pytest.mark.parametrize("fault", long_except(FAULTS, "slow", "stuck"))
async def test_successors_see_their_rows(servers, fault):
    assert await Scenario(servers, fault, covered_by(fault)).find_misses() == set()


@pytest.mark.parametrize("fault", long_except(["stuck", "killed", "outage"], "stuck"))
async def test_successors_see_their_rows_in_mysql(servers, mysql_database, fault):
    servers = replace(servers, data=mysql_database.url, data_server=mysql_database.server)
    successors = covered_by(fault) - {"lock"}  # only PostgreSQL stores a lock's token
    assert await Scenario(servers, fault, successors).find_misses() == set()


@pytest.mark.long
@pytest.mark.parametrize("kind", [kind for kind in LOGS if kind != "postgresql"])
async def test_successors_see_their_rows_on_other_logs(servers, request, kind):
    servers = replace(servers, log=new_log_url(kind, request))
    assert await Scenario(servers, "stuck", covered_by("stuck")).find_misses() == set()


@pytest.mark.long
async def test_successors_wait_in_a_process_without_the_database(servers):
    scenario = Scenario(servers, "stuck", covered_by("stuck") - {"lock"}, peer_has_data=False)
    assert await scenario.find_misses() == set()


@pytest.mark.long
async def test_successors_see_rows_that_are_prepared_in_the_database_of_the_log(servers):
    prepared = {"enqueued_in_lock", "enqueued_after_call", "outbox_after_call"}
    prepared |= {"consumer_last_resource", "lock"}
    servers = replace(servers, data=servers.home, data_server=None)
    assert await Scenario(servers, "stuck", prepared).find_misses() == set()


async def test_planted_bug_without_waits_is_detected_for_each_successor(servers):
    misses = await Scenario(servers, "stuck", SUCCESSORS, skips_waits=True).find_misses()
    assert misses == SUCCESSORS - {"lock"}, "the database itself delays a lock's next holder"
