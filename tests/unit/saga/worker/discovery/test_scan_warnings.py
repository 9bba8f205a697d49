"""An outage of the decision log is not reported as a warning by every periodic scan."""

from __future__ import annotations

import asyncio
import logging
import ssl

import pytest

from syncpoint import LogUnavailable
from syncpoint._operations.lra.allowlist import CallbackAllowlist
from syncpoint._operations.lra.callbacks import CallbackClient
from syncpoint._operations.lra.manager import LRAManager
from tests.support.saga.ordering import Shop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.mark.parametrize("logger", ["syncpoint.sagas", "syncpoint.lra"])
async def test_each_outage_warns_at_first_and_tenth_failed_scan(logger, records, monkeypatch):
    async def fail(*args, **options):
        raise LogUnavailable("the log is down")

    def levels():
        scans = (record for record in records.all if record.what == "not-looked")
        return [record.levelno for record in scans if record.name == logger]

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    async with Shop().coordinator as coordinator:
        manager = LRAManager(coordinator, CallbackClient(CallbackAllowlist(), tls))
        manager.start()
        for _ in range(2):
            records.all.clear()
            with monkeypatch.context() as patch:
                patch.setattr(coordinator._require_engine().log, "sagas", fail)
                patch.setattr(coordinator._require_engine().log, "runnable_sagas", fail)
                while len(levels()) < 20:
                    await asyncio.sleep(0.1)
            warned = [n for n, level in enumerate(levels(), 1) if level == logging.WARNING]
            assert warned == [1, 10]
            await asyncio.sleep(10)  # virtual time, in which a scan succeeds
        await manager.stop()
