"""The present code finishes the recorded direct round and retry request of 0.9.0."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_9_0 import RECORDED_PREFIX, Courier
from tests.released.versions import RELEASE_0_9_0, unpack_data
from tests.support.servers.postgres import query


@pytest.fixture
def load_courier(postgres_server, tmp_path):
    def load(brokers):
        folder = unpack_data(tmp_path, RELEASE_0_9_0)
        courier = Courier(folder, postgres_server, brokers, RECORDED_PREFIX)
        courier.load_database()
        return courier

    return load


def test_data_of_0_9_0_is_finished(tested_version, load_courier, broker):
    courier = load_courier(broker)
    waiting = "SELECT count(*) FROM syncpoint_retry_request WHERE letter_id > 0"
    assert query(courier.database, waiting) == [(1,)]
    courier.finish(tested_version(RELEASE_0_9_0))


@pytest.mark.long
def test_finish_detects_lost_row_of_the_round(present, load_courier, new_brokers):
    courier = load_courier(new_brokers())  # the shared broker may have the recorded topics
    query(courier.database, "DELETE FROM syncpoint_outbox WHERE id > 0")
    with pytest.raises(AssertionError, match="wrong receipts"):
        courier.finish(present)
