"""Every planted classifier bug is detected by its row of the response table."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.postgres.sql.responses import (
    PostgresReply,
    ResponseClass,
    classify_commit,
    classify_completion,
    classify_prepare,
)
from tests.integration.postgres.twophase.planted_classifier_bugs import CLASSIFIER_BUGS
from tests.integration.postgres.twophase.response_rows_completion import FINISH
from tests.integration.postgres.twophase.response_rows_prepare import PREPARE
from tests.integration.postgres.twophase.response_rows_recover import RECOVER
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.participants.postgres.reply_harness import SLOTS, ReplyHarness

ROWS = PREPARE.rows | FINISH.rows | RECOVER.rows


@pytest.fixture(scope="module")
def shared_place() -> Iterator[ReplyHarness]:
    with PrivateServer(max_prepared_transactions=SLOTS) as server:
        yield ReplyHarness(server)


@pytest.mark.parametrize("name", list(CLASSIFIER_BUGS))
async def test_response_table_detects_planted_bug(
    shared_place: ReplyHarness, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared_place.clean()
    planted = CLASSIFIER_BUGS[name]
    monkeypatch.setattr(planted.function, planted.wrong)
    with pytest.raises((AssertionError, TransactionError, pytest.fail.Exception)):
        await ROWS[planted.row](shared_place)


def test_classification_of_responses_without_a_row() -> None:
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


def test_unexpected_tags_are_classified_as_bugs() -> None:
    assert classify_prepare(PostgresReply(tag="COMMIT")) is ResponseClass.UNEXPECTED
    assert classify_commit(PostgresReply(tag="BEGIN")) is ResponseClass.UNEXPECTED
    for verb in ("COMMIT PREPARED", "ROLLBACK PREPARED"):
        assert classify_completion(PostgresReply(tag="ROLLBACK"), verb) is ResponseClass.UNEXPECTED
