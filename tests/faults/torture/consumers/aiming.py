"""A proxy to the database that aims a fault at a statement of a handler's transaction."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Literal
from urllib.parse import urlsplit

from tests.faults.timing import holds_within
from tests.faults.torture.consumers.model import HandlerCall, RecordKind, RecordPlace
from tests.support.proxy import Fault, Proxy
from tests.support.waiting import PATIENCE

Target = Literal["handler", "commit"]

_INSERT = re.compile(r"INSERT INTO handled VALUES \((\d+), (\d+), '(\w+)', '(\w+)'")
_END = re.compile(r"(COMMIT|ROLLBACK)\b")


class AimingProxy(Proxy):
    """Follows each connection's transaction, and aims only at those with good records alone.

    The aimed request is held while `deliver` is cleared.
    """

    def __init__(self, database: str) -> None:
        super().__init__(urlsplit(database).port)
        self.deliver.set()
        self._calls: dict[asyncio.Task[None], dict[HandlerCall, str]] = {}
        """The calls in each connection's open transaction, with the kinds of their records."""
        self._target: Target | None = None
        self._hit: HandlerCall | None = None
        self._action: Callable[[], None] | None = None
        self._fault: Fault | None = None

    async def aim(
        self, target: Target, action: Callable[[], None] | None = None, fault: Fault | None = None
    ) -> HandlerCall | None:
        """Run `action` before the next such request is forwarded, and then apply `fault` to it.

        Returns the transaction's first call, or None if no such request arrived.
        """
        self._target = target
        self._action = action
        self._fault = fault
        self._hit = None
        await holds_within(lambda: self._hit, PATIENCE)
        self._target = None
        return self._hit

    async def _delay(self, data: bytes) -> None:
        connection = asyncio.current_task()
        text = data.decode("latin-1")
        if insert := _INSERT.search(text):
            partition, offset, token, kind = insert.groups()
            calls = self._calls.setdefault(connection, {})
            calls[HandlerCall(RecordPlace(int(partition), int(offset)), token)] = kind
            await self._fire_if_aimed("handler", calls, data)
        elif end := _END.search(text):
            await self._fire_if_aimed(end[1].lower(), self._calls.pop(connection, {}), data)

    async def _fire_if_aimed(self, step: str, calls: dict[HandlerCall, str], data: bytes) -> None:
        if step != self._target or set(calls.values()) != {RecordKind.GOOD}:
            return
        self._target = None
        self._hit = next(iter(calls))
        if self._action is not None:
            self._action()
        await self.deliver.wait()
        if self._fault is not None:
            self.on(data, self._fault)

    def cut(self) -> None:
        self.deliver.set()  # a held request would keep its link open
        super().cut()
