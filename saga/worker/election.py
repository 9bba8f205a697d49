"""Elect the processes that look for work on behalf of all that have the same saga code.

The election only saves requests to the log; see `coordinator.members.duties`.
"""

from __future__ import annotations

from collections.abc import Sequence

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.members.jobs import ElectedJob
from syncpoint.coordinator.model import MemberId

from ..registry import SagaRegistry
from ..serialization.signature import RecordedFunction
from .tasks import WorkerTasks


class WorkerElection:
    """One engine's part in the elections.

    Attributes:
        scan_job: The job that `scanner` runs. A process is elected while it holds this job's duty.
    """

    def __init__(
        self, transactions: TransactionEngine, registry: SagaRegistry, tasks: WorkerTasks
    ) -> None:
        self._engine = transactions
        self._registry = registry
        self._tasks = tasks
        self._definitions: Sequence[RecordedFunction] = ()
        self._code = ""
        self.scan_job = self.create_job("saga-scan")

    def is_elected(self) -> bool:
        """Return whether this process finds work for all that have the same sagas."""
        return bool(self._tasks.running) and self.scan_job.update_offers()

    def create_job(self, name: str) -> ElectedJob:
        """Return a job that is the duty of the processes for which `is_elected` is true."""
        return ElectedJob(self._engine.duties, name, lambda: [self.name_duty("sagas")])

    def name_duty(self, job: str) -> str:
        """Return the duty of doing a job for the processes with the same sagas."""
        definitions = [*self._registry.list_sagas(), *self._registry.list_steps()]
        if definitions != self._definitions:
            self._code = self._registry.services.digest_code(definitions)
            self._definitions = definitions
        return f"{job}/{self._code}"

    def list_workers(self) -> list[MemberId]:
        """Return the other processes that have the same code and accept sagas."""
        duty = f"sagas/{self._code}"
        return [
            member
            for member, beat in self._engine.cluster.known_members.items()
            if duty in beat.offers and member != self._engine.member and not beat.drain_order.drains
        ]
