"""The ledger of savepoints, driven by the SQL that adapters report."""

from __future__ import annotations

import gc
from contextvars import Context, copy_context

import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.adapter import require_transaction
from syncpoint.coordinator.transaction.savepoints import Savepoint, SavepointLedger
from syncpoint.coordinator.transaction.transaction import as_running
from syncpoint.participants.memory import Memory
from syncpoint.participants.orm.savepoint_statements import note_sql
from syncpoint.testing import rolled_back, rolled_back_blocking

WRITE = "DELETE FROM note"


def send(ledger, *statements):
    """Report statements such as `a: SAVEPOINT x`, whose prefix is the database."""
    for each in statements:
        note_sql(ledger, *each.split(": ", 1), "postgresql")


@pytest.mark.parametrize(
    ("statement", "is_work"),
    [
        ("SELECT 'rollback to x' FOR UPDATE", False),
        ("SET LOCAL app.tenant = 1; SELECT 1", False),
        ("COPY note TO STDOUT", False),
        ("COPY (SELECT 1) TO STDOUT", False),
        ("INSERT INTO public.syncpoint_fence AS known VALUES (1, 2)", False),
        ("COPY note FROM STDIN", True),
        ("COPY (DELETE FROM note RETURNING id) TO STDOUT", True),
        ("SELECT 1; UPDATE release SET id = 1", True),
        ("WITH gone AS (DELETE FROM note RETURNING id) TABLE gone", True),
        ("NOTIFY orders", True),
    ],
)
def test_statement_counts_as_work_if_it_writes(statement, is_work):
    ledger = SavepointLedger()
    send(ledger, 'a: SAVEPOINT "x"', f"b: {statement}", "a: ROLLBACK WORK TO x")
    assert (ledger.find_problem() is not None) == is_work


def test_savepoints_of_two_databases_may_end_in_the_order_in_which_they_began():
    ledger = SavepointLedger()
    for end in ("ROLLBACK TO x", "RELEASE x"):
        send(ledger, "a: SAVEPOINT x", "b: SAVEPOINT x", f"a: {WRITE}", f"b: {WRITE}")
        send(ledger, f"a: {end}", f"b: {end}", f"c: {WRITE}")
    assert ledger.find_problem() is None


def test_rollback_reaches_the_work_of_released_and_open_inner_savepoints():
    for inner in ("a: RELEASE y", "a: SELECT 1"):
        ledger = SavepointLedger()
        send(ledger, "a: SAVEPOINT x; SAVEPOINT y", f"b: {WRITE}", inner, "a: ROLLBACK TO x")
        assert "cannot undo a write to b" in ledger.find_problem()


def test_write_of_another_task_may_be_undone_if_its_own_block_rolls_back():
    ledger = SavepointLedger()
    other = Context()
    other.run(send, ledger, "b: SAVEPOINT y")
    send(ledger, "a: SAVEPOINT x")
    other.run(send, ledger, f"a: {WRITE}")
    send(ledger, "a: ROLLBACK TO x")
    assert "also undid a write to a" in ledger.find_problem()
    other.run(send, ledger, "b: ROLLBACK TO y")
    assert ledger.find_problem() is None


def test_work_of_another_task_elsewhere_is_not_the_blocks():
    ledger = SavepointLedger()
    send(ledger, "a: SAVEPOINT x")
    Context().run(send, ledger, f"b: {WRITE}")
    send(ledger, "a: ROLLBACK TO x")
    assert ledger.find_problem() is None


@pytest.mark.parametrize("database", ["a", "b"])
def test_savepoint_that_another_task_has_set_owns_all_later_work(database):
    ledger = SavepointLedger()
    copy_context().run(send, ledger, "a: SAVEPOINT x")
    send(ledger, f"{database}: {WRITE}", "a: ROLLBACK TO x")
    assert (ledger.find_problem() is None) == (database == "a")


def test_block_of_a_nested_transaction_leaves_the_outer_block_in_place():
    outer, inner = SavepointLedger(), SavepointLedger()
    send(outer, "a: SAVEPOINT x")
    send(inner, "b: SAVEPOINT y", f"b: {WRITE}", "b: ROLLBACK TO y")
    send(outer, f"b: {WRITE}", "a: ROLLBACK TO x")
    assert inner.find_problem() is None
    assert "cannot undo a write to b" in outer.find_problem()


def test_memory_does_not_grow_with_finished_savepoints_or_transactions():
    def count_savepoints():
        gc.collect()
        return sum(type(each) is Savepoint for each in gc.get_objects())

    before = count_savepoints()
    for _ in range(100):
        ledger = SavepointLedger()
        send(ledger, "a: SAVEPOINT never_released")
    for number in range(100):
        name = f"sa_savepoint_{number}"
        end = "RELEASE" if number % 2 else "ROLLBACK TO"
        send(ledger, f"a: SAVEPOINT {name}", f"a: {WRITE}", f"a: {end} {name}")
    assert count_savepoints() - before < 5
    assert sum(len(each.work) for each in ledger._open) < 5


@pytest.mark.parametrize("writes", [False, True])
async def test_other_participant_may_only_read_in_a_rolled_back_block(writes):
    stock = Memory("stock")

    async def work():
        async with coordinator.transaction() as transaction:
            ledger = as_running(transaction).savepoints
            send(ledger, "a: SAVEPOINT x")
            await (stock.put("lamp", 1) if writes else stock.get("lamp"))
            send(ledger, "a: ROLLBACK TO x")

    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        if writes:
            with pytest.raises(TransactionAborted, match=r"cannot undo stock\.put\(\)"):
                await work()
        else:
            await work()
    assert stock.store.committed == {}


def undo(transaction, work):
    ledger = as_running(transaction).savepoints
    send(ledger, "a: SAVEPOINT x")
    work()
    send(ledger, "a: ROLLBACK TO x; RELEASE x")


async def test_adapter_may_declare_that_its_method_only_reads():
    async with Coordinator("memory:", cluster="shop") as coordinator:
        async with coordinator.transaction() as transaction:
            undo(transaction, lambda: require_transaction("prices.get()", read_only=True))
        with pytest.raises(TransactionAborted, match=r"prices\.get\(\) .* read_only=True"):
            async with coordinator.transaction() as transaction:
                undo(transaction, lambda: require_transaction("prices.get()"))


async def test_function_in_a_rolled_back_test_aborts_as_in_production():
    coordinator = Coordinator("memory:", cluster="shop")

    @coordinator.transactional
    async def write(database):
        undo(transaction, lambda: send(as_running(transaction).savepoints, f"{database}: {WRITE}"))

    @coordinator.transactional
    async def write_in_both_savepoints():
        ledger = as_running(transaction).savepoints
        send(ledger, "b: SAVEPOINT y")
        await write("b")
        send(ledger, "b: ROLLBACK TO y")

    async with coordinator, rolled_back(coordinator) as transaction:
        await write("a")
        await write_in_both_savepoints()
        with pytest.raises(TransactionAborted, match="cannot undo a write to b"):
            await write("b")


def test_function_in_a_rolled_back_test_is_not_blamed_for_the_tests_own_savepoint():
    stock = Memory("stock")
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock])

    @coordinator.transactional
    def put():
        stock.blocking.put("lamp", 1)

    with coordinator.blocking:
        with rolled_back_blocking(coordinator) as transaction:
            undo(transaction, put)
            put()
        with (
            rolled_back_blocking(coordinator) as transaction,
            pytest.raises(TransactionAborted, match=r"cannot undo stock\.blocking\.put"),
        ):
            coordinator.transactional(lambda: undo(transaction, put))()
