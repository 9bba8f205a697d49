"""The conformance suite, run on `Spool`."""

from __future__ import annotations

import asyncio

import pytest
from spool import Spool

from syncpoint.testing.conformance import CHECKS, RELEASE_CHECKS, SERVICE_CHECKS, STRICT_CHECKS


class SpoolHarness:
    def __init__(self, path):
        self.path = path

    def participant(self):
        return Spool("mail", self.path)

    async def write(self, participant):
        await participant.send("hello")

    async def read(self, participant):
        await participant.send()

    async def count(self):
        sizes = "SELECT json_array_length(messages) FROM batch WHERE state = 'committed'"
        return sum(await self.participant().query(sizes))

    async def connections_in_use(self, participant):
        return len(participant.buffers)

    def other_participant(self):
        return Spool("mail", self.path.with_name("other.db"))

    async def snapshot(self):
        return self.path.exists() and self.path.read_bytes()


@pytest.mark.parametrize("check", CHECKS + RELEASE_CHECKS + SERVICE_CHECKS + STRICT_CHECKS)
def test_conformance(check, tmp_path):
    asyncio.run(check(SpoolHarness(tmp_path / "spool.db")))
