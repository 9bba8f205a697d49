"""Every row of the response table, on the oldest and the newest supported version."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.postgres.twophase.response_rows_completion import FINISH
from tests.integration.postgres.twophase.response_rows_prepare import PREPARE
from tests.integration.postgres.twophase.response_rows_recover import RECOVER
from tests.support.marks import long
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.participants.postgres.reply_harness import SLOTS, ReplyHarness


@pytest.fixture(scope="module", params=[long(13), 18])
def shared_place(request: pytest.FixtureRequest) -> Iterator[ReplyHarness]:
    with PrivateServer(major=request.param, max_prepared_transactions=SLOTS) as server:
        yield ReplyHarness(server)


@pytest.fixture
def place(shared_place: ReplyHarness) -> ReplyHarness:
    shared_place.clean()
    return shared_place


@pytest.mark.parametrize("name", list(PREPARE.rows))
async def test_prepare_response_row(place: ReplyHarness, name: str) -> None:
    await PREPARE.rows[name](place)


@pytest.mark.parametrize("name", list(FINISH.rows))
async def test_completion_response_row(place: ReplyHarness, name: str) -> None:
    await FINISH.rows[name](place)


@pytest.mark.parametrize("name", list(RECOVER.rows))
async def test_recover_response_row(place: ReplyHarness, name: str) -> None:
    await RECOVER.rows[name](place)
