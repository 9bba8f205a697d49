"""The present code continues from the recorded position, dead letter and outbox of 0.8.0."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_8_0 import Kitchen
from tests.released.versions import RELEASE_0_8_0, unpack_data
from tests.support.servers.postgres import query


@pytest.fixture
def load_kitchen(postgres_server, tmp_path):
    def load(brokers):
        kitchen = Kitchen(unpack_data(tmp_path, RELEASE_0_8_0), postgres_server, brokers)
        kitchen.load_database()
        return kitchen

    return load


def test_data_of_0_8_0_is_finished(tested_version, load_kitchen, broker):
    load_kitchen(broker).finish(tested_version(RELEASE_0_8_0))


@pytest.mark.long
def test_finish_detects_changed_position(present, load_kitchen, new_brokers):
    kitchen = load_kitchen(new_brokers())  # the shared broker may have the recorded topics
    query(kitchen.database, "UPDATE syncpoint_position SET next_offset = next_offset - 1")
    with pytest.raises(AssertionError, match=r"wrong meals: .*'cake', 'tea'"):
        kitchen.finish(present)
