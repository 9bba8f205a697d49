"""An adapter on `syncpoint.adapter` passes the conformance suite and joins transactions."""

from __future__ import annotations

import asyncio

from helpers import Declined, raises
from spool import Spool

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.testing import assert_atomic, crash_at, vote_no
from syncpoint.testing.conformance import CHECKS, RELEASE_CHECKS

COMMITTED = "SELECT messages FROM batch WHERE state = 'committed'"

mail, texts = Spool("mail", "mail.db"), Spool("texts", "texts.db")
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[mail, texts])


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
        return len(await self.participant().query(COMMITTED))

    async def connections_in_use(self, participant):
        return len(participant.buffers)


@coordinator.transactional
async def notify(message: str) -> None:
    await mail.send(message)
    await coordinator.participant("texts").send(message)
    if message == "declined":
        raise Declined


async def main() -> None:
    async with coordinator:
        await notify("sent")
        with raises(Declined):
            await notify("declined")
        with vote_no(texts), raises(TransactionAborted):
            await notify("refused")
        with raises(TransactionError):
            await mail.send("outside a transaction")
        async with crash_at(coordinator, "decide:after"):
            await notify("recovered")
    await assert_atomic(coordinator)
    for spool in (mail, texts):
        assert sorted(await spool.query(COMMITTED)) == ['["recovered"]', '["sent"]']


for number, check in enumerate(CHECKS + RELEASE_CHECKS):
    asyncio.run(check(SpoolHarness(f"spool-{number}.db")))
asyncio.run(main())
print("done")
