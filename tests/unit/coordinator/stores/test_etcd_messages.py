"""The hand-written etcd codec agrees with the protobuf library."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from syncpoint.coordinator.stores.etcd import messages
from syncpoint.coordinator.stores.etcd.messages import EtcdMemberStatus
from syncpoint.coordinator.stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    KeyValue,
    KVOperation,
    KVTransaction,
    KVTransactionResult,
    OperationResult,
    Put,
    PutIfAbsent,
    PutResult,
)
from tests.support.coordinator.etcd_messages import build_request, build_response, message

HUGE = (1 << 63) - 1

numbers = st.integers(0, HUGE) | st.integers(0, 300)
contents = st.binary(max_size=20) | st.sampled_from([127, 128, 20_000]).map(bytes)
flags = st.booleans()

gets = st.builds(Get, contents, contents, numbers, flags, flags)
puts = st.builds(Put, contents, contents, numbers)
deletes = st.builds(Delete, contents, contents)
compares = st.builds(
    Compare,
    contents,
    st.sampled_from([CompareTarget.VERSION, CompareTarget.CREATED, CompareTarget.MODIFIED]),
    st.sampled_from(CompareOperator),
    st.integers(-HUGE, HUGE),
    contents,
) | st.builds(
    Compare, contents, st.just(CompareTarget.VALUE), st.sampled_from(CompareOperator), contents
)


leaves = gets | puts | deletes

pairs = st.builds(KeyValue, contents, contents, numbers, numbers, numbers)
get_results = st.builds(GetResult, st.lists(pairs, max_size=3).map(tuple), numbers, flags)
replies = get_results | st.just(PutResult()) | st.builds(DeleteResult, numbers)


@given(contents, contents, contents, contents)
def test_specialized_txn_encoding_matches_general_one(
    key: bytes, value: bytes, beside: bytes, rest: bytes
) -> None:
    quick = PutIfAbsent(key, value, beside, rest)
    is_absent = Compare(key, CompareTarget.CREATED, CompareOperator.EQUAL, 0)
    puts = Put(key, value), Put(beside, rest)
    step = KVTransaction((is_absent,), puts if rest else puts[:1])
    assert messages.encode_txn(KVTransaction((), (quick,))) == messages.encode_txn(
        KVTransaction((), (step,))
    )


@given(compares, leaves, leaves, leaves)
def test_txn_request_matches_protobuf(
    compare: Compare, one: KVOperation, other: KVOperation, third: KVOperation
) -> None:
    inner = KVTransaction((compare, compare), (one, other), (third,))
    for step in KVTransaction(), inner, KVTransaction((compare,), (other, inner, inner), (inner,)):
        assert message("TxnRequest").FromString(messages.encode_txn(step)) == build_request(step)


@given(gets)
def test_get_request_matches_protobuf(get: Get) -> None:
    assert message("RangeRequest").FromString(messages.encode_get(get)) == build_request(get)


@given(numbers, st.text(max_size=5), st.text(max_size=200))
def test_other_requests_match_protobuf(number: int, user: str, password: str) -> None:
    compaction = message("CompactionRequest").FromString(messages.encode_compaction(number))
    assert compaction.revision == number
    sent = messages.encode_authentication(user, password)
    read = message("AuthenticateRequest").FromString(sent)
    assert (read.name, read.password) == (user, password)


@given(flags, replies, replies, numbers)
def test_txn_response_is_decoded(
    succeeded: bool, one: OperationResult, other: OperationResult, revision: int
) -> None:
    inner = KVTransactionResult(not succeeded, (one, other))
    done = KVTransactionResult(
        succeeded, (inner, one, inner, KVTransactionResult(succeeded, ())), revision
    )
    most = (1 << 64) - 1
    header = message("ResponseHeader")(cluster_id=most, member_id=3, revision=revision)
    content = build_response(done, header).SerializeToString()
    assert messages.decode_txn(content) == done
    assert messages.decode_header(content) == messages.ResponseHeader(most, 3, revision, 0)


@given(get_results)
def test_get_response_is_decoded(reply: GetResult) -> None:
    assert messages.decode_get(build_response(reply).SerializeToString()) == reply


def test_member_status_is_decoded() -> None:
    header = message("ResponseHeader")(cluster_id=1, member_id=2, raft_term=3, revision=100)
    fields = {"header": header, "version": "3.7.3", "dbSize": 20480, "leader": 2, "raftTerm": 3}
    fields["raftAppliedIndex"] = 90
    alarms = ["etcdserver: no leader", "memberID:2 alarm:NOSPACE "]
    full = message("StatusResponse")(**fields, errors=alarms, dbSizeQuota=1 << 31)
    expected = EtcdMemberStatus(
        "a:1", "3.7.3", 1, 2, 2, 3, 20480, 1 << 31, tuple(alarms), restore_counter=-10
    )
    assert messages.decode_status("a:1", full.SerializeToString()) == expected
    older = message("StatusResponse")(**fields).SerializeToString()
    assert messages.decode_status("a:1", older).quota is None


def test_voting_members_are_counted() -> None:
    members = [message("Member")(ID=1, name="a"), message("Member")(ID=2, isLearner=True)]
    response = message("MemberListResponse")(members=members).SerializeToString()
    assert messages.decode_voter_count(response) == 1


def test_range_response_omits_pairs_without_a_pattern_but_keeps_the_last() -> None:
    values = (b"x", b"1 a.\n", b"ab\n", b"\0\xff", b"y")
    pairs = tuple(KeyValue(b"key", value, 1, 1, 1) for value in values)
    response = build_response(GetResult(pairs, 9, True)).SerializeToString()
    expected = GetResult((pairs[1], *pairs[3:]), 9, True)
    assert messages.decode_get(response, containing=(b"a.\n", b"\0\xff")) == expected


def test_auth_token_is_decoded() -> None:
    response = message("AuthenticateResponse")(token="AbC.12").SerializeToString()
    assert messages.decode_token(response) == "AbC.12"


@given(st.binary(max_size=60))
def test_malformed_response_raises_value_error(content: bytes) -> None:
    for read in (
        messages.decode_txn,
        messages.decode_get,
        lambda response: messages.decode_get(response, containing=(b"a",)),
    ):
        try:
            read(content)
        except ValueError:
            continue


@pytest.mark.parametrize("cut", range(1, 20))
def test_truncated_response_is_rejected(cut: int) -> None:
    whole = build_response(
        KVTransactionResult(True, (GetResult((KeyValue(b"key", b"value", 1, 2, 3),), 1, False),))
    )
    content = whole.SerializeToString()
    if cut < len(content) - 2:
        with pytest.raises(ValueError, match="etcd"):
            messages.decode_txn(content[:-cut])
