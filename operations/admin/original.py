"""Separate a restored log from its *original*, the log of which the backup was taken.

The original may still be running, and may share resources that the backup does not contain, such as
a Kafka broker. `restore` uses this module to finish the commits that the backup recorded there,
without disturbing the original's other work.

The restored log has a new id, so its recovery cannot see the original's branches. That also holds
if the original is gone, and its open transactions block a broker's consumers. Only the operator
knows whether the original is gone, so those transactions are reported, and are aborted only on
request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager

from msgspec.structs import replace

from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.log.base import (
    CompletionRecord,
    DecisionRecord,
    Incident,
    Log,
    scan_all_records,
)
from syncpoint.coordinator.log.directory import read_entry
from syncpoint.coordinator.log.incidents import leftovers_incident
from syncpoint.coordinator.model import FINISHED, Branch, LogId, Verdict, id_time_ms
from syncpoint.coordinator.participant import Participant, ParticipantBinding
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.stores.postgresql.quoting import hex_text

# The Kafka package defines this table and the assignments below, but needs an optional library.
_HAS_OUTBOX = """
SELECT 1 WHERE (SELECT bool_and(has_table_privilege(to_regclass('syncpoint_outbox'), privilege))
                FROM unnest(ARRAY['SELECT', 'INSERT', 'DELETE']) AS privilege)
"""
_ADOPT_BATCHES = """
WITH batch AS (
    DELETE FROM syncpoint_outbox WHERE id = 0 AND key = {original}::text::bytea RETURNING *
)
INSERT INTO syncpoint_outbox (id, participant, topic, key, value, created_at)
OVERRIDING SYSTEM VALUE SELECT id, participant, topic, {log}::text::bytea, value, created_at
FROM batch
"""


async def read_copied_records(log: Log) -> AsyncIterator[DecisionRecord]:
    """Yield the unfinished records that the original wrote, and none of a later service."""
    restored_ms = (await log.open()).created_ms
    async for record in scan_all_records(log):
        if isinstance(record, DecisionRecord) and id_time_ms(record.transaction) < restored_ms:
            yield record


async def adopt_outbox_batches(
    execute: Callable[[str], Awaitable[Sequence[object]]], original: LogId, log: LogId
) -> None:
    """Assign a restored database's unfinished relay batches to the log that now has their keys."""
    if await execute(_HAS_OUTBOX):
        await execute(_ADOPT_BATCHES.format(original=hex_text(original), log=hex_text(log)))


class OriginalBranches:
    """The original's branches in the resources that a backup does not contain.

    Args:
        log: The restored log, in which the databases' branches are marked finished.
        participants: The configured participants that are not in the backup, all closed.
        binding: Has the original's id, and the restored log's metadata.
        report: Receives sentences for the operator.
    """

    def __init__(
        self,
        log: Log,
        participants: Sequence[Participant],
        binding: ParticipantBinding,
        report: Callable[[str], None],
    ) -> None:
        self._log = log
        self._participants = participants
        self._binding = binding
        self._report = report

    async def are_reported(self) -> bool:
        """Return whether the incident from an earlier `settle` is still pending."""
        await self._log.open()
        gid = leftovers_incident(self._binding.log, (), 0).gid
        return any(incident.gid == gid for incident in await self._log.incidents())

    async def settle(self, *, abort: bool) -> None:
        """Finish the commits that the backup has, and report or abort all other branches."""
        if (await self._log.open()).id == self._binding.log:
            return  # release 0.4.0 has restored it, so these are its own branches
        commits = await self._read_commits()
        identities = {resource.name: resource.identity for resource in await self._log.resources()}
        problems = []
        for participant in self._participants:
            name = participant.name
            try:
                if branches := commits.get(name):
                    await self._commit(participant, branches, identities.get(name))
                if left := await self._count_open(participant, abort):
                    problems.append(f"{name} has {left} of its open transactions")
            except TransactionError as error:
                problems.append(f"{name} could not be checked ({one_line(error)})")
        brokers = {name for name, identity in identities.items() if identity.startswith("kafka:")}
        missing = brokers.union(commits) - {each.name for each in self._participants}
        problems += [f"{name} could not be checked (not configured)" for name in sorted(missing)]
        incident = leftovers_incident(self._binding.log, problems, now_ms())
        was_reported = await self._log.acknowledge(incident.gid)
        if problems:
            await self._log.report(incident)
            self._report(f"Recorded the incident {incident.gid}: {incident.evidence}.")
        elif was_reported:
            self._report(f"Cleared the incident {incident.gid}: the original has nothing open.")

    async def _read_commits(self) -> dict[str, list[Branch]]:
        """Return each participant's unfinished committed branches, with their original names."""
        commits = defaultdict(list)
        async for record in read_copied_records(self._log):
            if Verdict.COMMIT in (record.decision.verdict, record.answer):
                for branch in record.decision.branches:
                    if branch.id not in record.ended:
                        xid = replace(branch.xid, log=self._binding.log)
                        commits[branch.participant].append(replace(branch, xid=xid))
        return commits

    async def _commit(
        self, participant: Participant, branches: Collection[Branch], registered: str | None
    ) -> None:
        async with _opened(participant, self._binding) as identity:
            entry = await read_entry(self._log, participant.name)
            for branch in branches:
                resource = entry.find(branch.xid.member) if entry.is_shared else None
                if resource and resource.identity != identity:
                    continue  # it is left to the service that has that resource
                is_same = resource is not None or identity == registered
                # Another resource under the same name never had the branch.
                outcome = await participant.commit(branch) if is_same else FINISHED
                if outcome != FINISHED:
                    evidence = (
                        "this commit was in progress during the backup, and the original may have "
                        f"finished it since: {outcome.evidence}"
                    )
                    details = outcome.kind, evidence, now_ms()
                    await self._log.report(Incident(str(branch.xid), participant.name, *details))
                    self._report(f"Recorded an incident in {participant.name}: {evidence}.")
                await self._log.finish([CompletionRecord(branch.xid.transaction, branch.id)])

    async def _count_open(self, participant: Participant, abort: bool) -> int:
        """Return the number of open branches, after aborting them if that is requested."""
        # The metadata names the producers at the time of the backup, and not the present ones.
        async with _opened(participant, replace(self._binding, notes=None)):
            for branch in await participant.recover() if abort else ():
                outcome = await participant.rollback(branch)
                result = "was aborted" if outcome == FINISHED else f"has ended: {outcome.evidence}"
                self._report(f"The original's branch {branch.id} in {participant.name} {result}.")
            return len(await participant.recover())


@asynccontextmanager
async def _opened(participant: Participant, binding: ParticipantBinding) -> AsyncIterator[str]:
    identity = await participant.open(binding)
    try:
        yield identity
    finally:
        await participant.close()
