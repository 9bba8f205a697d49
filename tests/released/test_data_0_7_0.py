"""The present code finds remote calls by their keys in the recorded log of 0.7.0."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_7_0 import Refunds
from tests.released.versions import RELEASE_0_7_0, unpack_data


@pytest.fixture
def data(tmp_path):
    return unpack_data(tmp_path, RELEASE_0_7_0)


def test_log_of_0_7_0_is_finished(tested_version, data):
    Refunds(data).finish(tested_version(RELEASE_0_7_0))


@pytest.mark.long
def test_finish_detects_changed_key(present, data):
    """The step makes two new calls with one key, so it parks unless the first has ended."""
    detected = r"wrong payments: .*declined: later|the same idempotency_key"
    with pytest.raises(AssertionError, match=detected):
        Refunds(data, KEY_PREFIX="planted").finish(present)
