"""Services that give different resources the same name recover only their own branches."""

from __future__ import annotations

import asyncio
import secrets

import pytest

from syncpoint import ConfigurationError, Coordinator, LogUnavailable, Settings
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.transaction_views import BranchViewState
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.engine.recovery.housekeeping import MAX_IDLE_SECONDS
from syncpoint.coordinator.engine.recovery.rules import RecoveryCase
from syncpoint.coordinator.log.base import Proposal, scan_all_records
from syncpoint.coordinator.log.directory import RECENT_MEMBERS, DirectoryEntry, read_entry
from syncpoint.coordinator.model import Branch, Decision, Verdict, Xid
from syncpoint.participants.memory import Memory, MemoryStore
from syncpoint.testing import assert_atomic
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

from .prepared_branches import DEAD

pytestmark = virtual_clock

SHORT_RETENTION = Settings(timeout=1, max_timeout=2, retention=10)


class Database(Memory):
    def recall(self, known):
        return self.store.identity, known not in ("", self.store.identity)

    def has_lost(self, branch):
        return branch.id not in self.store.ended

    async def ask(self, branch, *, commit):
        return self.store.ended.get(branch.id, Verdict.ABORT)


@pytest.fixture(params=["named", "unnamed"])
def service(request):
    """Create a process of a service, by default with the service's own database."""
    log = f"memory:{secrets.token_hex(8)}"
    stores = {}

    def create(name, database=None, **options):
        store = stores.setdefault(database or name, MemoryStore())
        given = name if request.param == "named" else None
        participants = [Database("db", store)]
        return Coordinator(log, cluster="shop", participants=participants, service=given, **options)

    return create


def get_store(coordinator):
    return coordinator.participants[0].store


def prepare(coordinator, transaction=None, member=None):
    engine = coordinator._require_engine()
    transaction = transaction or engine.ids.generate()
    xid = Xid(engine.identity.id, member or engine.member, transaction, secrets.token_hex(8))
    get_store(coordinator).prepared[xid.branch] = xid, {"sold": 1}
    return Branch(xid, "db", b"\x01")


async def decide_and_stop(coordinator, *branches, last=None):
    decision = Decision(Verdict.DELEGATED if last else Verdict.COMMIT, branches, last)
    await coordinator._require_engine().log.propose(
        Proposal(decision.named[0].xid.transaction, decision)
    )
    await coordinator.close()


async def read_keys(coordinator):
    return {
        each.name: each.identity for each in await coordinator._require_engine().log.resources()
    }


@pytest.mark.parametrize("member", [None, DEAD], ids=["this release", "earlier release"])
@pytest.mark.parametrize("state", ["prepared", "committed", "last resource"])
@pytest.mark.parametrize("order", [1, -1])
async def test_commit_waits_for_its_own_service(service, order, state, member):
    stock, payments = service("stock"), service("payments")
    for each in (stock, payments)[::order]:
        await each.open(sweep=False)
    branch = prepare(stock, member=member)
    if state != "prepared":
        await stock.participants[0].commit(branch)
    if state == "last resource":
        await decide_and_stop(stock, last=branch)
    else:
        await decide_and_stop(stock, branch)
    await payments.close()
    async with payments:
        report = await payments.recover()
        assert (report.in_doubt, report.incidents) == ({branch.xid.transaction}, [])
        async with stock:
            await asyncio.sleep(3)
            assert (await stock.recover()).clean
            assert await stock.status(branch.xid.transaction) == "committed"
    assert get_store(stock).committed == {"sold": 1}


async def test_commit_with_a_branch_in_each_is_finished_by_both(service):
    async with service("stock") as stock, service("payments") as payments:
        first = prepare(stock)
        second = prepare(payments, first.xid.transaction)
        await decide_and_stop(stock, first, second)
        # As if the commit was recorded after the sweep had read the log.
        await payments._require_engine().recover(
            RecoveryCase(first.xid.transaction, (second,), None)
        )
        await payments._require_engine().completions.flush()
        (view,) = (await take_snapshot(payments)).views
        assert {each.branch: each.state for each in view.branches} == {
            first.id: BranchViewState.NOT_CONFIGURED,
            second.id: BranchViewState.ENDED,
        }
        await stock.open(sweep=False)
        assert (await stock.recover()).clean
        assert get_store(stock).committed == get_store(payments).committed == {"sold": 1}


async def test_lost_branch_is_reported_by_its_own_service(service):
    async with service("payments"), service("stock") as stock:
        await decide_and_stop(stock, prepare(stock))
        get_store(stock).prepared.clear()
        await stock.open(sweep=False)
        assert [each.kind for each in (await stock.recover()).incidents] == ["heuristic rollback"]


@pytest.mark.parametrize("member", [None, DEAD], ids=["this release", "earlier release"])
async def test_wrong_url_is_rejected_while_a_commit_is_unfinished(service, member):
    async with service("stock") as stock:
        await decide_and_stop(stock, prepare(stock, member=member))
    with pytest.raises(ConfigurationError, match=get_store(stock).identity):
        await service("stock", "staging").open()


@pytest.mark.parametrize("service", ["named"], indirect=True)
async def test_service_name_tells_a_new_service_from_a_wrong_url(service):
    async with service("stock") as stock:
        await decide_and_stop(stock, prepare(stock))
    async with service("payments"):
        with pytest.raises(ConfigurationError, match="unfinished commits"):
            await service("stock", "payments").open()


async def test_moved_database_takes_over_the_key(service):
    async with service("stock"):
        pass
    async with service("stock", "new") as moved:
        assert await read_keys(moved) == {"db": get_store(moved).identity}
        await decide_and_stop(moved, prepare(moved))
    with pytest.raises(ConfigurationError, match="unfinished commits"):
        await service("stock").open()


async def is_purging(coordinator):
    transaction = coordinator._require_engine().ids.generate()
    await asyncio.sleep(15)
    coordinator._require_engine().ids.generate()
    await asyncio.sleep(15)
    return coordinator._require_engine().ids.horizon > transaction


@pytest.mark.parametrize(
    ("service", "second", "purges"),
    [("unnamed", "stock", True), ("named", "stock", True), ("named", "payments", False)],
    indirect=["service"],
)
async def test_purging_does_not_wait_for_a_database_that_may_have_moved(service, second, purges):
    async with (
        service("stock", settings=SHORT_RETENTION) as old,
        service(second, "new", settings=SHORT_RETENTION) as new,
    ):
        await old.close()
        assert await is_purging(new) == purges


async def test_purging_waits_for_the_unswept_database_of_a_live_service(service):
    stock = service("stock", settings=SHORT_RETENTION)
    await stock.open(sweep=False)
    async with service("payments", settings=SHORT_RETENTION) as payments:
        assert not await is_purging(payments)
    await stock.close()


@pytest.mark.parametrize("service", ["named"], indirect=True)
async def test_old_url_is_rejected_after_a_command_reached_the_new_database_first(service):
    async with service("stock"), service(None, "new"), service("stock", "new") as moved:
        await decide_and_stop(moved, prepare(moved))
    with pytest.raises(ConfigurationError, match="unfinished commits"):
        await service("stock").open()


@pytest.mark.parametrize("service", ["named"], indirect=True)
async def test_service_that_leaves_a_common_database_does_not_replace_it(service):
    async with (
        service("payments", "common") as payments,
        service("stock", "common"),
        service("stock") as stock,
    ):
        assert await read_keys(stock) == {
            "db": get_store(payments).identity,
            "db~2": get_store(stock).identity,
        }


@pytest.mark.parametrize("service", ["named"], indirect=True)
async def test_corrected_url_is_accepted_while_the_other_service_is_busy(service, monkeypatch):
    async def hang(branch):
        await asyncio.Event().wait()

    async def pay():
        async with payments.transaction() as transaction:
            assert transaction.id
            await payments.participants[0].put("paid", 1)

    async with service("stock"), service("payments") as payments, service("stock", "payments"):
        with monkeypatch.context() as patch:
            patch.setattr(Database, "commit", staticmethod(hang))
            paying = asyncio.create_task(pay())
            await asyncio.sleep(1)
            assert [record async for record in scan_all_records(payments._require_engine().log)]
            async with service("stock") as stock:
                assert stock._require_engine().locator.keys == {"db": "db"}
        await paying


async def test_assert_atomic_does_not_ask_about_another_services_branch(service):
    async with service("stock") as stock, service("payments") as payments:
        await decide_and_stop(stock, prepare(stock))
        await stock.open(sweep=False)
        await assert_atomic(stock)
        await assert_atomic(payments)
        get_store(stock).ended.clear()
        with pytest.raises(AssertionError, match="is committed, but db"):
            await assert_atomic(stock)


async def test_services_that_race_for_a_key_are_both_registered(service, monkeypatch):
    stock, payments = service("stock"), service("payments")
    store = DirectoryEntry.store

    async def store_late(entry, log):
        await asyncio.sleep(0.1)
        return await store(entry, log)

    monkeypatch.setattr(DirectoryEntry, "store", store_late)
    await asyncio.gather(stock.open(), payments.open())
    await asyncio.sleep(3)
    assert await read_keys(stock) == {
        each._require_engine().locator.get_key("db"): get_store(each).identity
        for each in (stock, payments)
    }
    await asyncio.gather(stock.close(), payments.close())


@pytest.mark.parametrize("is_applied", [False, True])
async def test_open_repeats_a_write_that_timed_out(service, monkeypatch, is_applied):
    store = DirectoryEntry.store

    async def time_out_once(entry, log):
        monkeypatch.setattr(DirectoryEntry, "store", store)
        if is_applied:
            await store(entry, log)
        raise LogUnavailable("the key is locked")

    monkeypatch.setattr(DirectoryEntry, "store", time_out_once)
    async with service("stock") as stock:
        (resource,) = (await read_entry(stock._require_engine().log, "db")).resources
        assert resource.members == [stock._require_engine().member]


async def test_open_fails_if_the_directory_stays_locked(service, monkeypatch):
    async def time_out(entry, log):
        raise LogUnavailable("the key is locked")

    monkeypatch.setattr(DirectoryEntry, "store", time_out)
    with pytest.raises(LogUnavailable, match="locked"):
        await service("stock").open()


async def test_member_that_was_pruned_before_it_joined_registers_again(service):
    async with service("stock") as stock:
        engine = stock._require_engine()
        entry = await read_entry(engine.log, "db")
        entry.resources[0].members.clear()
        await entry.store(engine.log)
        await asyncio.sleep(3)
        assert (await read_entry(engine.log, "db")).find(engine.member)


async def test_services_that_start_together_get_their_own_keys(service):
    stock, payments = service("stock"), service("payments")
    join = TransactionEngine.start

    async def join_late(engine):
        await asyncio.sleep(0.5)
        await join(engine)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TransactionEngine, "start", join_late)
        await asyncio.gather(stock.open(), payments.open())
    await until(
        lambda: stock._require_engine().locator.keys != payments._require_engine().locator.keys
    )
    await asyncio.gather(stock.close(), payments.close())


async def test_each_resource_has_its_own_watermark_and_history(service, caplog):
    async with service("stock") as stock, service("payments") as payments:
        await asyncio.sleep(12)
        await stock.close()
        log = payments._require_engine().log
        before = await log.resources()
        await asyncio.sleep(MAX_IDLE_SECONDS)
        after = await log.resources()
        assert after[0] == before[0] and after[1].swept_ms > before[1].swept_ms
        assert (await read_keys(payments)).items() <= (await log.read_metadata()).items()
    assert "older copy" not in caplog.text


@pytest.mark.parametrize("service", ["named"], indirect=True)
async def test_directory_drops_only_old_members_that_nothing_needs(service):
    stock, crashed, script = (service("stock") for _ in range(3))
    await stock.open(sweep=False)
    await crashed.open(sweep=False)
    await decide_and_stop(crashed, prepare(crashed))
    log = stock._require_engine().log
    entry = await read_entry(log, "db")
    members = entry.resources[0].members
    members += [f"{number:016x}" for number in range(2 * RECENT_MEMBERS - 2)]
    await entry.store(log)
    async with script:
        kept = (await read_entry(log, "db")).resources[0].members
        assert kept == [*members[:2], *members[-RECENT_MEMBERS:], script._require_engine().member]
    await stock.close()
