"""The faults of the consumer torture. Each leaves its victim running or starting."""

from __future__ import annotations

import asyncio

from tests.faults.timing import pace
from tests.faults.torture.consumers.group import MemberProcess, ObservedGroup
from tests.faults.torture.consumers.model import HandlerCall, MemberFault
from tests.support.proxy import Fault

CLAIM_SECONDS = 1.0
"""The time for which a new owner tries to claim a row that is locked."""
UNKNOWN_OUTCOME = "is not known here"
"""Part of the message of `OutcomeUnknown`, which a consumer logs before it retries."""


class MemberFaultInjector:
    """Injects one fault, with a method for each key of `REQUIRED_EFFECTS`."""

    def __init__(self, group: ObservedGroup, victim: MemberProcess) -> None:
        self._group = group
        self._victim = victim
        self._proxy = victim.proxy
        self._client_id = victim.client_id
        self._call: HandlerCall | None = None
        self._has_left_group = False
        self._was_outcome_unknown = False

    async def inject(self, kind: str) -> MemberFault:
        await getattr(self, kind.replace("-", "_"))()
        return MemberFault(kind, self._call, self._has_left_group, self._was_outcome_unknown)

    async def kill(self) -> None:
        self._victim.kill()
        await self._replace_victim()

    async def kill_before_commit(self) -> None:
        """Lose the work, so that a position that has committed separately skips the record."""
        self._call = await self._proxy.aim("commit", self._victim.kill, Fault.LOSE_REQUEST)
        await self.kill()

    async def kill_after_commit(self) -> None:
        """Kill before the reply is read, so that Kafka's copy is certainly behind."""
        self._call = await self._proxy.aim("commit", self._victim.pause)
        await self._wait_until_handled()
        await self.kill()

    async def pause_in_handler(self) -> None:
        """Let a handler continue after the partition's next owner has committed its record."""
        self._call = await self._proxy.aim("handler", self._victim.pause)
        await self._wait_until_left()
        await self._wait_until_handled()
        self._victim.resume()

    async def pause_before_commit(self) -> None:
        """Delay a COMMIT, and with it the row's lock, until the partition has a new owner."""
        self._proxy.deliver.clear()
        self._call = await self._proxy.aim("commit", self._victim.pause)
        await self._wait_until_left()
        await pace(CLAIM_SECONDS)
        self._proxy.deliver.set()
        self._victim.resume()

    async def restart(self) -> None:
        """Cancel a consumer during a handler. Its exit and its successor cause two rebalances."""
        self._call = await self._proxy.aim("handler", self._victim.stop)
        await self._group.wait_for("a clean stop", lambda: self._victim.has_exited)
        await self._replace_victim()

    async def lose_commit(self) -> None:
        self._call = await self._proxy.aim("commit", fault=Fault.LOSE_REQUEST)

    async def lose_reply(self) -> None:
        self._call = await self._proxy.aim("commit", fault=Fault.LOSE_ANSWER)

    async def lose_reply_and_database(self) -> None:
        """Keep the victim from looking up the outcome until its transaction has timed out."""

        def cut_off_after_request() -> None:
            asyncio.get_running_loop().call_soon(self._proxy.black_hole)

        def count_reports() -> int:
            return self._victim.log.read_text().count(UNKNOWN_OUTCOME)

        earlier = count_reports()
        self._call = await self._proxy.aim("commit", cut_off_after_request, Fault.LOSE_ANSWER)
        await self._group.wait_for("an unknown outcome", lambda: count_reports() > earlier)
        self._was_outcome_unknown = True
        self._proxy.heal()

    async def _replace_victim(self) -> None:
        self._victim.start()
        await self._wait_until_left()

    async def _wait_until_left(self) -> None:
        await self._group.wait_until_left(self._client_id)
        self._has_left_group = True

    async def _wait_until_handled(self) -> None:
        if self._call is not None:
            partition, offset = self._call.place
            await self._group.wait_for_rows(f"partition = {partition} AND record_offset = {offset}")
