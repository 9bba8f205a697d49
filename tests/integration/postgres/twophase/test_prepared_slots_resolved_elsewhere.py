"""Another process, such as a sweep, may resolve a branch that this one prepared."""

from __future__ import annotations

from syncpoint.coordinator.model import Branch, VoteKind
from syncpoint.participants.conformance import trial
from syncpoint.participants.postgres.twophase.slots import PreparedSlots
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import query


async def _prepared(accounts: PostgreSQL, account: str) -> Branch:
    assert accounts._manager is not None
    async with trial(accounts._manager.binding) as transaction:
        await (await accounts.connection()).execute(
            "UPDATE account SET balance = 1 WHERE id = %s", (account,)
        )
    branch = transaction.branch
    assert (await accounts.prepare(branch.xid)).kind is VoteKind.PREPARED
    return branch


async def test_waiter_gets_slot_of_externally_resolved_branch(
    accounts: PostgreSQL, database: str
) -> None:
    manager = accounts._manager
    assert manager is not None
    total = manager.slots.total  # shared so that this process gets one slot
    manager.slots = PreparedSlots(total, sharers=lambda: total, poll=manager.recover)
    first = await _prepared(accounts, "alice")
    query(database, f"COMMIT PREPARED '{first.xid}'")
    second = await _prepared(accounts, "bob")
    assert [branch for branch, _ in manager.slots.holders()] == [second.id]
    assert [listed.id for listed in await accounts.recover()] == [second.id]
    assert [branch for branch, _ in manager.slots.holders()] == [second.id]
    query(database, f"ROLLBACK PREPARED '{second.xid}'")
    assert not await accounts.recover() and not manager.slots.holders()
