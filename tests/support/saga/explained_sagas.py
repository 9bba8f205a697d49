"""Journals and a service with the situations that the page of a saga must explain."""

from __future__ import annotations

from pathlib import Path

from pydantic import SecretStr

from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint.coordinator.model import RunId, SagaStart, id_floor
from syncpoint.saga.core.model import JournalEntry, SagaFinished, WriterToken
from syncpoint.saga.journal import codec
from tests.support.saga.activity import until_doing
from tests.support.waiting import until

SECRETS = ("tok-live-51Hx9", "correct-horse", "db-pass-77", "4242424242424242")


async def write_journal(log, saga: str, began_ms: int, entries) -> None:
    """Write a saga from pairs of an offset in milliseconds and the events of one entry."""
    run = RunId(id_floor(began_ms))
    await log.start_saga(SagaStart(saga, run, "place_order"))
    for number, (offset_ms, events) in enumerate(entries):
        entry = JournalEntry(WriterToken("b" * 16), began_ms + offset_ms, tuple(events))
        ended_ms = entry.clock_ms if isinstance(events[-1], SagaFinished) else None
        data = codec.encode_entry(entry, run=run, number=number)
        assert await log.append(run, number, data, ended_ms=ended_ms) == data


class FailingShop:
    """A service whose pivot fails while `is_failing`, and whose function then raises."""

    def __init__(self, directory: Path, backoff: float, **options) -> None:
        log, settings = f"sqlite:///{directory}/log.db", Settings(drain_timeout=0.05)
        self.coordinator = Coordinator(log, cluster="shop", settings=settings, **options)
        self.sagas = sagas = Sagas(self.coordinator)
        self.is_failing = True
        self.attempts = 0

        @sagas.step
        async def reserve(order: str, items: list[dict[str, int]]) -> str:
            return f"reservation of {order}"

        @reserve.compensation
        async def release(
            reservation: str | Unknown, order: str, items: list[dict[str, int]]
        ) -> None:
            return

        def post(payment: dict[str, str], phrase: SecretStr) -> None:
            raise ValueError(f"<b>rejected</b> {payment['api_key']} {phrase.get_secret_value()}")

        @sagas.step(pivot=True, backoff=backoff)
        def charge(payment: dict[str, str], phrase: SecretStr) -> None:
            self.attempts += 1
            try:
                if self.is_failing:
                    post(payment, phrase)
            except ValueError as error:
                raise RuntimeError(f"400 Bad Request for {payment['card_number']}") from error

        @sagas.saga
        async def place_order(order: str, payment: dict[str, str], phrase: SecretStr) -> None:
            await sagas.lock("customer/7")
            await reserve(order, [{f"item-{number}": number} for number in range(12)])
            await charge(payment, phrase)
            raise KeyError(f"no courier for {phrase.get_secret_value()}")

        self._place_order = place_order

    async def start(self, failures: int):
        """Start the saga `order-1`; return its handle after that many failed attempts."""
        key, phrase, password, card = SECRETS
        payment = {
            "api_key": key,
            "url": f"https://ann:{password}@pay.example",
            "card_number": card,
        }
        handle = await self._place_order.with_id("order-1").start("1", payment, SecretStr(phrase))
        await until(lambda: self.attempts >= failures)
        await until_doing(handle, "failed")
        return handle
