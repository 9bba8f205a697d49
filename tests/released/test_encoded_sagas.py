"""0.2.0 shares a log with processes that have a payload codec."""

from __future__ import annotations

import asyncio

import pytest

from tests.released import versions
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.saga.clinic import RESULT, Clinic, stored_values

pytestmark = pytest.mark.long

WORKER = """
import asyncio, logging
from syncpoint import Coordinator, Sagas

coordinator = Coordinator("sqlite:///log.db", cluster="clinic")
sagas = Sagas(coordinator, service="clinic")
messages = []

@sagas.saga(name="treat")
async def treat(patient: str) -> str:
    return "finished by 0.2.0"

async def main():
    logging.getLogger("syncpoint.sagas").addFilter(lambda r: messages.append(r.getMessage()))
    async with coordinator, asyncio.timeout(60):
        while not messages:
            await asyncio.sleep(0.02)
    print(messages)

asyncio.run(main())
"""


def test_0_2_0_leaves_encoded_saga_alone(v0_2_0, tmp_path):
    clinic = Clinic(tmp_path, aes_codec(OLD_KEY))
    asyncio.run(clinic.start())
    before = stored_values(tmp_path)
    assert "a newer version wrote it" in versions.run(v0_2_0, "-c", WORKER, cwd=tmp_path)
    assert len(stored_values(tmp_path)) == len(before)
    assert asyncio.run(clinic.finish()) == RESULT
