"""A service whose saga collects the numbers that are sent to it, until it gets 0."""

from __future__ import annotations

from typing import Any

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.values.stored import to_plain
from syncpoint.saga.journal.store import read_state


class Tally:
    def __init__(self, log_url: str, *participants: Any, **options: Any) -> None:
        self.coordinator = Coordinator(
            log_url, cluster="shop", participants=participants, **options
        )
        self.sagas = sagas = Sagas(self.coordinator, service="shop")

        @sagas.saga(name="collect")
        async def collect() -> list[int]:
            numbers = []
            while number := await sagas.event("number", int):
                numbers.append(number)
            return numbers

        self.collect = collect

    @property
    def counts(self) -> dict[str, int]:
        return self.coordinator._require_engine().stats.sagas.committed_events

    async def read_sent(self, saga: str) -> list[Any]:
        """Return the values of the events in a saga's journal."""
        journal = self.sagas._runtime.engine().journal
        state = await read_state(journal, await journal.find_saga(saga))
        return [to_plain(event.value) for event in state.sent.values()]

    async def finish(self, saga: str) -> list[int]:
        await self.sagas.send(saga, "number", 0, key="last")
        return await self.sagas.handle(saga).result()
