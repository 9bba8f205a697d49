"""Programs written for 0.7.0 run unchanged on the present code; each asserts its own results."""

from __future__ import annotations

import pytest

from tests.released.versions import RELEASE_0_7_0
from tests.support.marks import long


def test_owned_tasks(run_program):
    run_program(RELEASE_0_7_0, "owned_tasks", server="postgresql")


@pytest.mark.parametrize("driver", ["asyncpg", long("psycopg")])
def test_shared_connection(run_program, driver):
    run_program(RELEASE_0_7_0, "shared_connection", driver, server="postgresql")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["last_resource", "prepared"])
def test_consumer_batches(run_program, broker, topic, mode):
    arguments = broker.bootstrap_servers, topic, mode
    run_program(RELEASE_0_7_0, "consumer_batches", *arguments, server="postgresql")
