"""Every planted classifier bug is detected by its row of the response table."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.postgres.twophase.responses import (
    PostgresReply,
    ResponseClass,
    classify_commit,
    classify_completion,
    classify_prepare,
)
from tests.integration.postgres.planted_misreadings import MISREADINGS
from tests.integration.postgres.reply_rows import PREPARE
from tests.integration.postgres.reply_rows_finish import FINISH
from tests.integration.postgres.reply_rows_recover import RECOVER
from tests.support.reply_place import SLOTS, Place
from tests.support.versions import server_of

ROWS = PREPARE.rows | FINISH.rows | RECOVER.rows


@pytest.fixture(scope="module")
def shared_place() -> Iterator[Place]:
    with server_of(18, slots=SLOTS) as server:
        yield Place(server)


@pytest.mark.parametrize("name", list(MISREADINGS))
async def test_the_table_finds(
    shared_place: Place, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared_place.clean()
    planted = MISREADINGS[name]
    monkeypatch.setattr(planted.function, planted.wrong)
    with pytest.raises((AssertionError, TransactionError, pytest.fail.Exception)):
        await ROWS[planted.row](shared_place)


def test_what_no_row_can_produce() -> None:
    assert (
        classify_prepare(PostgresReply(tag="PREPARE TRANSACTION", connected=False))
        is ResponseClass.IN_DOUBT
    )
    assert (
        classify_prepare(PostgresReply(sqlstate="53200", connected=False)) is ResponseClass.IN_DOUBT
    )
    assert classify_commit(PostgresReply(tag="COMMIT", connected=False)) is ResponseClass.IN_DOUBT
    for verb in ("COMMIT PREPARED", "ROLLBACK PREPARED"):
        for sqlstate in ("40001", "40P01", "55P03", "53100", "53200", "58030"):
            assert (
                classify_completion(PostgresReply(sqlstate=sqlstate), verb) is ResponseClass.RETRY
            )
        assert (
            classify_completion(PostgresReply(sqlstate="42704", connected=False), verb)
            is ResponseClass.RETRY
        )


def test_tags_that_no_server_gives_are_bugs() -> None:
    assert classify_prepare(PostgresReply(tag="COMMIT")) is ResponseClass.UNEXPECTED
    assert classify_commit(PostgresReply(tag="BEGIN")) is ResponseClass.UNEXPECTED
    for verb in ("COMMIT PREPARED", "ROLLBACK PREPARED"):
        assert classify_completion(PostgresReply(tag="ROLLBACK"), verb) is ResponseClass.UNEXPECTED
