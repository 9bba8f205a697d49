"""Hold a backup open at the moment that it captures its databases."""

from __future__ import annotations

import threading

from syncpoint._operations.admin import backup
from syncpoint.coordinator.log import base
from tests.support.waiting import until


class HeldCapture:
    """Holds a backup, which runs in a thread, between its captures of the two databases."""

    def __init__(self, monkeypatch):
        self.has_accounts = threading.Event()
        self.may_continue = threading.Event()
        create_sentinel = backup._Database.create_sentinel

        async def capture(database, *arguments):
            if database.name == "ledger":
                await until(self.may_continue.is_set)
            await create_sentinel(database, *arguments)
            if database.name == "accounts":
                self.has_accounts.set()

        monkeypatch.setattr(backup._Database, "create_sentinel", capture)
        monkeypatch.setattr(base, "MAX_FREEZE_SECONDS", 30.0)
        monkeypatch.setattr("syncpoint.coordinator.snapshot.MAX_ATTEMPT_SECONDS", 30.0)
