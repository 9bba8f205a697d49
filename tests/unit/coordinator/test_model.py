"""Identifiers and value types: they round-trip, and foreign names are recognized."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from syncpoint.coordinator.errors import (
    AlreadyDecided,
    HeuristicOutcome,
    OutcomeUnknown,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.model import (
    ABORT,
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Claim,
    Decision,
    LogId,
    MemberId,
    Outcome,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
    id_time_ms,
    parse_transaction_id,
)

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
NAME = Xid(
    LogId("0123456789abcdef"), MemberId("fedcba9876543210"), ID, BranchId("00000000000000ff")
)

"""The same examples every time, however slow the machine."""

hex16 = st.text("0123456789abcdef", min_size=16, max_size=16)
milliseconds = st.integers(0, 2**48 - 1)


@st.composite
def transaction_ids(draw: st.DrawFn) -> TransactionId:
    digits = f"{draw(milliseconds):012x}"
    tail = f"{draw(st.integers(0, 2**62 - 1)):016x}"
    variant = draw(st.sampled_from("89ab"))
    random_12 = f"{draw(st.integers(0, 2**12 - 1)):03x}"
    return TransactionId(f"{digits[:8]}-{digits[8:]}-7{random_12}-{variant}{tail[1:4]}-{tail[4:]}")


@st.composite
def xids(draw: st.DrawFn) -> Xid:
    return Xid(
        LogId(draw(hex16)),
        MemberId(draw(hex16)),
        draw(transaction_ids()),
        BranchId(draw(hex16)),
    )


@given(xids())
def test_xid_round_trips(xid: Xid) -> None:
    assert Xid.parse(str(xid)) == xid


@given(xids())
def test_xid_fits_in_gid(xid: Xid) -> None:
    text = str(xid)
    assert len(text.encode()) <= 199
    assert not set(text) & set("'\"\\%_")


@given(xids(), hex16)
def test_prefix_distinguishes_our_branches(xid: Xid, other: str) -> None:
    assert str(xid).startswith(Xid.prefix(xid.log))
    assert str(xid).startswith(Xid.prefix(LogId(other))) == (other == xid.log)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "sp:",
        "orders-4711",
        str(NAME) + " ",
        str(NAME) + ":1",
        "x" + str(NAME),
        str(NAME).upper(),
        str(NAME).replace("sp:", "dx:"),
        str(NAME).replace(ID, "0199f3c2-7a10-4cc2-98a4-6c1c2f5d8a11"),
        str(NAME) + "\n",
    ],
)
def test_foreign_gid_parses_to_none(text: str) -> None:
    assert Xid.parse(text) is None


@given(st.binary(max_size=200).map(lambda raw: raw.decode("latin-1")))
def test_xid_parser_accepts_any_string(text: str) -> None:
    xid = Xid.parse(text)
    assert xid is None or str(xid) == text


@given(transaction_ids())
def test_transaction_id_round_trips(transaction: TransactionId) -> None:
    assert parse_transaction_id(transaction) == transaction
    assert parse_transaction_id(f"  {transaction.upper()}\n") == transaction


@pytest.mark.parametrize(
    "text",
    [None, "", "order-42", ID[:-1], ID + "0", ID.replace("-7cc2", "-4cc2"), ID.replace("-", "")],
)
def test_invalid_id_error_shows_format(text: Any) -> None:
    with pytest.raises(ValueError, match="expected a UUIDv7 such as"):
        parse_transaction_id(text)


@given(transaction_ids(), transaction_ids())
def test_ids_sort_by_time(one: TransactionId, other: TransactionId) -> None:
    if id_time_ms(one) < id_time_ms(other):
        assert one < other


@given(transaction_ids())
def test_floor_is_smallest_id_of_its_millisecond(transaction: TransactionId) -> None:
    floor = id_floor(id_time_ms(transaction))
    assert floor <= transaction
    assert id_time_ms(floor) == id_time_ms(transaction)
    assert parse_transaction_id(floor) == floor


@given(milliseconds)
def test_floor_increases_with_time(moment: int) -> None:
    assert id_floor(moment) < id_floor(moment + 1) or moment == 2**48 - 1
    assert id_time_ms(id_floor(moment)) == moment


def test_time_before_epoch_has_lowest_floor() -> None:
    assert id_floor(-1) == id_floor(0)


def test_branch_exposes_its_id() -> None:
    assert Branch(NAME, "accounts").id == NAME.branch


def test_values_are_immutable_and_compare_by_content() -> None:
    branch = Branch(NAME, "accounts", b"7711")
    assert branch == Branch(NAME, "accounts", b"7711")
    assert len({branch, Branch(NAME, "accounts", b"7711"), Branch(NAME, "accounts")}) == 2
    with pytest.raises(AttributeError):
        branch.token = b""  # type: ignore[misc]


def test_claims_are_ordered() -> None:
    claims = [Claim("step", "a"), Claim("key", "b"), Claim("key", "a")]
    assert sorted(claims) == [Claim("key", "a"), Claim("key", "b"), Claim("step", "a")]


def test_shared_constants() -> None:
    assert Decision(Verdict.ABORT) == ABORT
    assert BranchOutcome(BranchOutcomeKind.FINISHED) == FINISHED


def test_errors_give_next_step() -> None:
    unknown = OutcomeUnknown("the log did not answer", transaction_id=ID)
    assert ID in str(unknown)
    assert "ask coordinator.status(id)" in str(unknown)
    decided = AlreadyDecided("order-7", transaction_id=ID, outcome=Outcome.COMMITTED)
    assert str(decided) == f"idempotency key 'order-7' is committed by transaction {ID}"
    aborted = TransactionAborted("deadlock detected", transaction_id=ID, retryable=True)
    assert (str(aborted), aborted.retryable) == ("deadlock detected", True)


def test_heuristic_outcome_shows_evidence() -> None:
    ending = BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, "pg_xact_status says aborted")
    error = HeuristicOutcome(
        transaction_id=ID,
        outcome=Outcome.COMMITTED,
        endings=((Branch(NAME, "ledger"), ending),),
    )
    assert "ledger: heuristic rollback (pg_xact_status says aborted)" in str(error)
    assert isinstance(error, TransactionError)


def test_values_are_picklable() -> None:
    decision = Decision(Verdict.COMMIT, (Branch(NAME, "accounts", b"7711"),))
    assert pickle.loads(pickle.dumps(decision)) == decision
