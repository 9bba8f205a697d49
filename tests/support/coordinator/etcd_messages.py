"""etcd's API messages built with the protobuf library, as a reference for Syncpoint's codec.

Transcribed from `api/etcdserverpb/rpc.proto` and `api/mvccpb/kv.proto`. `*` marks a repeated field,
and `|` a member of the message's `oneof`.
"""

from __future__ import annotations

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from syncpoint.coordinator.stores.operations import (
    Compare,
    CompareTarget,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    KVOperation,
    KVTransaction,
    KVTransactionResult,
    OperationResult,
    Put,
    PutResult,
)

_MESSAGES = """
ResponseHeader: cluster_id uint64 1, member_id uint64 2, revision int64 3, raft_term uint64 4
KeyValue: key bytes 1, create_revision int64 2, mod_revision int64 3, version int64 4, value bytes 5
KeyValue: lease int64 6
RangeRequest: key bytes 1, range_end bytes 2, limit int64 3, keys_only bool 8, count_only bool 9
RangeResponse: header ResponseHeader 1, kvs KeyValue* 2, more bool 3, count int64 4
PutRequest: key bytes 1, value bytes 2, lease int64 3
PutResponse: header ResponseHeader 1, prev_kv KeyValue 2
DeleteRangeRequest: key bytes 1, range_end bytes 2
DeleteRangeResponse: header ResponseHeader 1, deleted int64 2, prev_kvs KeyValue* 3
RequestOp: request_range RangeRequest| 1, request_put PutRequest| 2
RequestOp: request_delete_range DeleteRangeRequest| 3, request_txn TxnRequest| 4
ResponseOp: response_range RangeResponse| 1, response_put PutResponse| 2
ResponseOp: response_delete_range DeleteRangeResponse| 3, response_txn TxnResponse| 4
Compare: result int32 1, target int32 2, key bytes 3, version int64| 4, create_revision int64| 5
Compare: mod_revision int64| 6, value bytes| 7, lease int64| 8, range_end bytes 64
TxnRequest: compare Compare* 1, success RequestOp* 2, failure RequestOp* 3
TxnResponse: header ResponseHeader 1, succeeded bool 2, responses ResponseOp* 3
CompactionRequest: revision int64 1
AuthenticateRequest: name string 1, password string 2
AuthenticateResponse: header ResponseHeader 1, token string 2
StatusResponse: header ResponseHeader 1, version string 2, dbSize int64 3, leader uint64 4
StatusResponse: raftIndex uint64 5, raftTerm uint64 6, raftAppliedIndex uint64 7, errors string* 8
StatusResponse: dbSizeQuota int64 12
Member: ID uint64 1, name string 2, peerURLs string* 3, clientURLs string* 4, isLearner bool 5
MemberListResponse: header ResponseHeader 1, members Member* 2
"""
_PACKAGE = "etcdserverpb"


def _build_pool() -> descriptor_pool.DescriptorPool:
    """Build a private descriptor pool, to avoid clashes with other users of these names."""
    file = descriptor_pb2.FileDescriptorProto(name="rpc", package=_PACKAGE, syntax="proto3")
    messages: dict[str, Any] = {}
    for line in _MESSAGES.strip().splitlines():
        name, _, fields = line.partition(": ")
        if name not in messages:
            messages[name] = file.message_type.add(name=name)
        for field in fields.split(", "):
            _add_field(messages[name], *field.split())
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return pool


def _add_field(message: Any, name: str, kind: str, number: str) -> None:
    field = message.field.add(name=name, number=int(number))
    field.label = field.LABEL_REPEATED if kind.endswith("*") else field.LABEL_OPTIONAL
    if kind.endswith("|"):
        if not message.oneof_decl:
            message.oneof_decl.add(name="one")
        field.oneof_index = 0
    plain = kind.rstrip("*|")
    if plain[0].isupper():
        field.type, field.type_name = field.TYPE_MESSAGE, f".{_PACKAGE}.{plain}"
    else:
        field.type = getattr(field, f"TYPE_{plain.upper()}")


_POOL = _build_pool()


def message(name: str) -> Any:
    """Return the message class with this name."""
    descriptor = _POOL.FindMessageTypeByName(f"{_PACKAGE}.{name}")
    return message_factory.GetMessageClass(descriptor)


def build_request(operation: KVOperation) -> Any:
    """Return the request message for an operation."""
    match operation:
        case Get(key, end, limit, keys_only, count_only):
            return message("RangeRequest")(
                key=key, range_end=end, limit=limit, keys_only=keys_only, count_only=count_only
            )
        case Put(key, value, lease):
            return message("PutRequest")(key=key, value=value, lease=lease)
        case Delete(key, end):
            return message("DeleteRangeRequest")(key=key, range_end=end)
        case KVTransaction(compares, then, otherwise):
            return message("TxnRequest")(
                compare=[_build_compare(item) for item in compares],
                success=[_build_request_op(item) for item in then],
                failure=[_build_request_op(item) for item in otherwise],
            )


def _build_request_op(operation: KVOperation) -> Any:
    names = {Get: "range", Put: "put", Delete: "delete_range", KVTransaction: "txn"}
    name = f"request_{names[type(operation)]}"
    return message("RequestOp")(**{name: build_request(operation)})


def _build_compare(compare: Compare) -> Any:
    names = {
        CompareTarget.VERSION: "version",
        CompareTarget.CREATED: "create_revision",
        CompareTarget.MODIFIED: "mod_revision",
        CompareTarget.VALUE: "value",
    }
    return message("Compare")(
        key=compare.key,
        range_end=compare.end,
        result=compare.relation.value,
        target=compare.target.value,
        **{names[compare.target]: compare.value},
    )


def build_response(reply: OperationResult, header: Any = None) -> Any:
    """Return the message with which etcd reports this result."""
    match reply:
        case GetResult(pairs, count, more):
            kvs = [
                message("KeyValue")(
                    key=pair.key,
                    value=pair.value,
                    create_revision=pair.created,
                    mod_revision=pair.modified,
                    version=pair.version,
                    lease=7,
                )
                for pair in pairs
            ]
            return message("RangeResponse")(header=header, kvs=kvs, count=count, more=more)
        case PutResult():
            return message("PutResponse")(header=header)
        case DeleteResult(count):
            return message("DeleteRangeResponse")(header=header, deleted=count)
        case KVTransactionResult(succeeded, results):
            names = {
                GetResult: "range",
                PutResult: "put",
                DeleteResult: "delete_range",
                KVTransactionResult: "txn",
            }
            inside = message("ResponseHeader")(revision=5)
            responses = [
                message("ResponseOp")(
                    **{f"response_{names[type(item)]}": build_response(item, inside)}
                )
                for item in results
            ]
            return message("TxnResponse")(header=header, succeeded=succeeded, responses=responses)
