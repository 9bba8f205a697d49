"""Run `syncpoint consumers` on a `ConsumedTopic`, each time with a new application."""

from __future__ import annotations

import asyncio
import json
import sys
import uuid
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any

import pytest

from syncpoint._operations.cli import consumers, main
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService


class ConsumerCommands:
    """An operator's shell. `output` and `errors` are those of the latest command."""

    def __init__(
        self,
        orders: ConsumedTopic,
        capsys: pytest.CaptureFixture[str],
        monkeypatch: pytest.MonkeyPatch,
    ) -> None:
        self.orders = orders
        self.output = self.errors = ""
        self._capsys = capsys
        self._monkeypatch = monkeypatch
        self.answer_with(lambda question: True)

    async def run(self, *arguments: object, app: ConsumingService | None = None) -> int:
        """Run any command. The default application declares `ConsumingService.handle`."""
        if app is None:
            app = ConsumingService(self.orders)
            declare(app)(app.handle)
        module = ModuleType(f"shop_{uuid.uuid4().hex}")
        module.coordinator = app.coordinator
        self._monkeypatch.setitem(sys.modules, module.__name__, module)
        words = [*map(str, arguments), "--app", f"{module.__name__}:coordinator"]
        code = await asyncio.to_thread(main, words)
        self.output, self.errors = self._capsys.readouterr()
        return code

    async def view(self, verb: str, *more: object, app: ConsumingService | None = None) -> int:
        return await self.run("consumers", verb, self.orders.group, *more, app=app)

    async def change(self, verb: str, *more: object, app: ConsumingService | None = None) -> int:
        return await self.view(verb, *more, "--reason", "why", app=app)

    @property
    def json(self) -> Any:
        return json.loads(self.output)

    async def read_audit(self) -> list[dict[str, Any]]:
        """Return the audit log, newest first."""
        assert await self.run("audit", "list", "--json") == 0
        return self.json

    def answer_with(self, answer: Callable[[str], bool]) -> None:
        """Act as a terminal, on which `answer` gets each question."""
        self._monkeypatch.setattr(consumers, "confirm", answer)


def declare(app: ConsumingService, **options: Any) -> Callable[[Any], Any]:
    return app.events.consumer(app.orders.topic, app.orders.group, **options)


def add_dead_letters(
    orders: ConsumedTopic, numbers: Iterable[int], participant: str = "events"
) -> None:
    """Insert dead letters that have each number as their id, offset and value."""
    orders.query(
        "INSERT INTO syncpoint_dead_letter (id, participant, group_id, topic, partition, "
        "record_offset, value, error_type, error) OVERRIDING SYSTEM VALUE "
        f"SELECT n, '{participant}', '{orders.group}', '{orders.topic}', 0, n, n::text::bytea, "
        f"'KeyError', 'the first error' FROM unnest(ARRAY{list(numbers)}) AS n"
    )


def read_dead_letters(orders: ConsumedTopic) -> dict[int, str]:
    """Return the error classes of all dead letters, by id."""
    return dict(orders.query("SELECT id, error_type FROM syncpoint_dead_letter ORDER BY id"))
