"""Control the consumer processes, and observe their group in Kafka and in the database."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.errors import GroupCoordinatorNotAvailableError

from tests.faults.timing import holds_within, pace
from tests.faults.torture.consumers.aiming import AimingProxy
from tests.faults.torture.consumers.model import MemberPlan
from tests.support.servers.postgres import query
from tests.support.servers.signals import suspend_process
from tests.support.tools import ROOT
from tests.support.waiting import PATIENCE

POLL_INTERVAL = 0.2


class MemberProcess:
    """A consumer process and its successors. They reach the database through `proxy`."""

    def __init__(self, name: str, plan: MemberPlan, proxy: AimingProxy, directory: Path) -> None:
        self.name = name
        self.proxy = proxy
        self._plan = msgspec.structs.replace(plan, member=name, database=proxy.url(plan.database))
        self._directory = directory
        self._starts = 0
        self.start()

    def start(self) -> None:
        """Start a process with a new client id. The previous one must have exited."""
        self._starts += 1
        self.client_id = f"{self.name}-{self._starts}"
        self.log = self._directory / f"{self.client_id}.log"
        self._expected_status: int | None = None
        plan = msgspec.json.encode(msgspec.structs.replace(self._plan, client_id=self.client_id))
        command = sys.executable, "-m", "tests.faults.torture.consumers.member", plan.decode()
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stderr=log)

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    @property
    def has_crashed(self) -> bool:
        return self._process.poll() not in (None, self._expected_status)

    def stop(self) -> None:
        """Ask the process to leave its group and exit."""
        self._expected_status = 0
        self._process.stdin.close()

    def kill(self) -> None:
        self._expected_status = -signal.SIGKILL
        with self._process:
            self._process.kill()

    def pause(self) -> None:
        suspend_process(self._process.pid)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)


class GroupStalled(Exception):
    """A member has crashed, or the group has not made the expected progress."""


class ObservedGroup:
    """The members, with waits that raise `GroupStalled`."""

    def __init__(self, plan: MemberPlan, admin: AIOKafkaAdminClient) -> None:
        self.members: list[MemberProcess] = []
        self._plan = plan
        self._admin = admin

    async def wait_for(self, event: str, condition: Callable[[], object]) -> None:
        """Poll a function or coroutine function until its result is true."""

        async def holds() -> object:
            await pace(POLL_INTERVAL)
            result = condition()
            if isinstance(result, Awaitable):
                result = await result
            for member in self.members:
                if member.has_crashed:
                    raise GroupStalled(f"{member.client_id} has crashed: see {member.log}")
            return result

        if not await holds_within(holds, PATIENCE + self._plan.timeout):
            raise GroupStalled(f"timed out waiting for {event}")

    async def wait_for_rows(self, condition: str) -> None:
        """Wait for a handler's row that meets an SQL condition."""
        select = f"SELECT 1 FROM handled WHERE {condition} LIMIT 1"
        await self.wait_for(f"a row with {condition}", lambda: query(self._plan.database, select))

    async def wait_until_working(self) -> None:
        """Wait until the group consists of the current processes, and each has committed again."""

        async def is_complete() -> bool:
            return await self._list_clients() == {member.client_id for member in self.members}

        await self.wait_for("all members to join", is_complete)
        ((latest,),) = query(self._plan.database, "SELECT coalesce(max(id), 0) FROM handled")
        for member in self.members:
            await self.wait_for_rows(f"member = '{member.name}' AND id > {latest}")

    async def wait_until_left(self, client_id: str) -> None:
        """Wait until the group has completed a rebalance without a process."""

        async def has_left() -> bool:
            clients = await self._list_clients()
            return bool(clients) and client_id not in clients

        await self.wait_for(f"a rebalance without {client_id}", has_left)

    async def fetch_offsets(self) -> dict[int, int]:
        """Return the offsets from which Kafka's tools compute the lag."""
        offsets = await self._admin.list_consumer_group_offsets(self._plan.source)
        return {key.partition: value.offset for key, value in offsets.items()}

    async def _list_clients(self) -> set[str]:
        """Return the members' client ids, or none during a rebalance."""
        try:
            (response,) = await self._admin.describe_consumer_groups([self._plan.source])
        except GroupCoordinatorNotAvailableError:
            return set()
        (group,) = response.to_object()["groups"]
        members = group["members"] if group["state"] == "Stable" else []
        return {member["client_id"] for member in members}
