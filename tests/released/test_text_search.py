"""The search by a value finds the sagas that earlier releases stored."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.saga.core.failing import FailureThreshold
from syncpoint.saga.journal.listing import list_summaries, select_sagas
from syncpoint.saga.journal.text_search import TextSearch
from tests.released.versions import (
    RELEASE_0_1_0,
    RELEASE_0_3_0,
    RELEASE_0_4_0,
    RELEASE_0_5_0,
    unpack_data,
)


@pytest.mark.parametrize(
    ("release", "file", "text", "is_found"),
    [
        (RELEASE_0_1_0, "syncpoint.db", "SLEEP", True),
        (RELEASE_0_3_0, "plain/log.db", "private ada", True),
        (RELEASE_0_3_0, "plain/log.db", "4711", False),  # a secret
        (RELEASE_0_4_0, "killed/log.db", "North", True),
        (RELEASE_0_4_0, "killed/log.db", "1.10", True),
        (RELEASE_0_5_0, "restored/log.db", "Pivot", True),
    ],
)
async def test_search_reads_released_arguments(
    tmp_path, monkeypatch, release, file, text, is_found
):
    # Most of these sagas have their argument as their id.
    monkeypatch.setattr(TextSearch, "_is_in_id", lambda *_: False)
    log, _ = open_log(f"sqlite:///{unpack_data(tmp_path, release) / file}")
    await log.open()
    try:
        selection = select_sagas(containing=text, include_ended=True)
        assert bool(await list_summaries(log, selection, 1, FailureThreshold())) == is_found
    finally:
        await log.close()
