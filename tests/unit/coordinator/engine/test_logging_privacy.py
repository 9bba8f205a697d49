"""User data is never logged, and no records are built while logging is disabled."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

import pytest

from syncpoint import Outcome, TransactionAborted
from syncpoint.coordinator.engine.transaction_logging import TransactionLogger
from syncpoint.coordinator.model import Vote, Xid
from syncpoint.testing import vote_no
from tests.support.coordinator.log_records import CapturedRecords
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
def shop() -> RecordingShop:
    return RecordingShop()


async def test_user_data_is_never_logged(shop: RecordingShop, records: CapturedRecords) -> None:
    canary = "canary-4711"

    def fail(_: Outcome) -> None:
        raise ValueError(canary)

    @shop.coordinator.transactional(idempotency_key=lambda: "order-1", record_result=True)
    async def result() -> str:
        await shop.stock.put(canary, canary)
        return canary

    async def raising() -> None:
        async with shop.coordinator.transaction() as transaction:
            transaction.after_end(fail)
            await shop.stock.put("x", canary)
            raise ValueError(canary) from RuntimeError(canary)

    async def joined() -> None:
        async with shop.coordinator.transaction():
            with suppress(ValueError):
                async with shop.coordinator.transaction():
                    raise ValueError(canary)

    async def voting() -> None:
        with vote_no(shop.ledger, canary):
            await shop.sell()

    async def silent() -> None:
        error = ConnectionError(canary)
        shop.ledger.prepare = failing(error)  # type: ignore[method-assign]
        await shop.sell()

    def failing(error: Exception) -> Any:
        async def prepare(xid: Xid) -> Vote:
            raise error

        return prepare

    async with shop.coordinator:
        assert await result() == canary == await result()
        for part in (raising, joined, voting, silent):
            with pytest.raises((ValueError, TransactionAborted)):
                await part()
    assert records.one("call-failed").error == "ValueError"
    assert records.one("call-failed").place.endswith(" fail")
    assert {"voted", "no-answer", "told"} <= {vars(record)["what"] for record in records.all}
    assert canary not in records.texts()


async def test_disabled_logging_builds_no_records(
    shop: RecordingShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[object] = []
    monkeypatch.setattr(TransactionLogger, "__init__", lambda self, *_: made.append(self))
    monkeypatch.setattr(logging.Logger, "makeRecord", lambda *_, **__: made.append(_))
    logger = logging.getLogger("syncpoint")
    monkeypatch.setattr(logger, "level", logging.WARNING)
    logging.getLogger("syncpoint").manager._clear_cache()  # type: ignore[attr-defined]
    async with shop.coordinator:
        await shop.sell()
    assert made == []
