"""Response classifiers with one planted bug each, and the response table row that detects it.

The bugs cover every class of row: success, rejection, in doubt, missing branch, retry,
misconfiguration, unexpected response and the recovery listing. They also cover the two flags of a
response: retryable, and replication unconfirmed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from syncpoint.coordinator.model import Branch, LogId, Xid
from syncpoint.participants.postgres.sql import responses, statements
from syncpoint.participants.postgres.sql.responses import PostgresReply, ResponseClass, XactStatus
from syncpoint.participants.postgres.twophase.completion import PostgresBranchCompleter

PREPARE = "syncpoint.participants.postgres.twophase.branch.classify_prepare"
FINISH = "syncpoint.participants.postgres.twophase.completion.classify_completion"
COMMIT = "syncpoint.participants.postgres.twophase.branch.classify_commit"
XACT_STATUS = "syncpoint.participants.postgres.twophase.completion.parse_xact_status"


class ClassifierBug(msgspec.Struct, frozen=True):
    """A faulty replacement for the named function, and the row that must then fail."""

    function: str
    wrong: Callable[..., Any]
    row: str


def _prepare_as(
    response_class: ResponseClass, when: Callable[[PostgresReply], bool]
) -> Callable[[PostgresReply], ResponseClass]:
    return lambda reply: response_class if when(reply) else responses.classify_prepare(reply)


def _finish_as(
    response_class: ResponseClass, when: Callable[[PostgresReply], bool]
) -> Callable[[PostgresReply, str], ResponseClass]:
    return lambda reply, tag: (
        response_class if when(reply) else responses.classify_completion(reply, tag)
    )


def _xact_status_as(status: XactStatus, when: XactStatus) -> Callable[[PostgresReply], XactStatus]:
    return lambda reply: (
        status if responses.parse_xact_status(reply) is when else responses.parse_xact_status(reply)
    )


def _is(sqlstate: str) -> Callable[[PostgresReply], bool]:
    return lambda reply: reply.sqlstate == sqlstate


async def _list_all_logs(self: PostgresBranchCompleter, log: LogId) -> list[Branch]:
    async with self._checkout() as connection:
        reply = await connection.execute(b"SELECT gid FROM pg_prepared_xacts")
    xids = [Xid.parse(gid or "") for (gid,) in reply.rows]
    return [Branch(xid, self._name) for xid in xids if xid is not None]


def _recover_sql_without_standby_check(log: LogId) -> bytes:
    return _recover_sql(log).replace(b"pg_is_in_recovery()", b"false")


_recover_sql, _parse_server_info = statements.recover, statements.PostgresServerInfo.from_reply


def _lost(reply: PostgresReply) -> bool:
    return not reply.connected


CLASSIFIER_BUGS = {
    "yes: the tag PREPARE TRANSACTION is a no": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.REJECTED, lambda reply: reply.tag == responses.PREPARED_TAG),
        "success tag: yes",
    ),
    "yes: whatever is no error is a yes": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.DONE, lambda reply: reply.succeeded),
        "tag ROLLBACK in a failed transaction: no",
    ),
    "yes: the tag ROLLBACK of PREPARE is a bug": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.UNEXPECTED, lambda reply: reply.tag == "ROLLBACK"),
        "tag ROLLBACK outside a transaction: no",
    ),
    "yes: the warning is overlooked": ClassifierBug(
        "syncpoint.participants.postgres.connection.server_connection.is_replication_warning",
        lambda sqlstate, source: False,
        "success tag with warning 01000: no",
    ),
    "yes: the warning is a no of the second phase as well": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.RETRY, lambda reply: reply.replication_unconfirmed),
        "COMMIT: success tag with warning 01000: done once replication is confirmed",
    ),
    "yes: every warning is one about replication": ClassifierBug(
        "syncpoint.participants.postgres.connection.server_connection.is_replication_warning",
        lambda sqlstate, source: sqlstate == "01000",
        "success tag with other warnings 01000: yes",
    ),
    "no: an error on a living connection is in doubt": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.IN_DOUBT, lambda reply: bool(reply.sqlstate)),
        "23xxx deferred constraint: no, with the reason",
    ),
    "no: an error is a yes": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.DONE, lambda reply: bool(reply.sqlstate)),
        "53200 no slot left: no",
    ),
    "no: a full disk is in doubt": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.IN_DOUBT, _is("53100")),
        "53100 disk full, connection alive: no",
    ),
    "no: only a conflict may be tried again": ClassifierBug(
        "syncpoint.participants.postgres.twophase.votes.is_retryable",
        lambda sqlstate: sqlstate in ("40001", "40P01"),
        "53200 no slot left: no",
    ),
    "no: a conflict may not be tried again": ClassifierBug(
        "syncpoint.participants.postgres.twophase.votes.is_retryable",
        lambda sqlstate: sqlstate != "40001" and responses.is_retryable(sqlstate),
        "40001 at PREPARE: no",
    ),
    "no: a constraint may be tried again": ClassifierBug(
        "syncpoint.participants.postgres.twophase.votes.is_retryable",
        lambda sqlstate: True,
        "23xxx deferred constraint: no, with the reason",
    ),
    "in doubt: a lost connection is a no": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.REJECTED, _lost),
        "57P01 during PREPARE: in doubt, the branch is prepared",
    ),
    "in doubt: a shutdown is a no": ClassifierBug(
        PREPARE,
        _prepare_as(ResponseClass.REJECTED, _is("57P01")),
        "57P01 raised on a connection that lives: in doubt all the same",
    ),
    "in doubt: a COMMIT that was lost is a no": ClassifierBug(
        COMMIT,
        lambda reply: ResponseClass.REJECTED if _lost(reply) else responses.classify_commit(reply),
        "one phase, 57P01 during COMMIT: the server is asked how it ended",
    ),
    "gone: to COMMIT PREPARED it is done": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.DONE, _is("42704")),
        "COMMIT: 42704, pg_xact_status aborted: heuristic rollback",
    ),
    "gone: to ROLLBACK PREPARED it is done": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.DONE, _is("42704")),
        "ROLLBACK: 42704, pg_xact_status committed: heuristic commit",
    ),
    "gone: it is tried again for ever": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.RETRY, _is("42704")),
        "COMMIT: 42704, pg_xact_status committed: finished",
    ),
    "gone: null is aborted": ClassifierBug(
        XACT_STATUS,
        _xact_status_as(XactStatus.ABORTED, XactStatus.UNKNOWN),
        "COMMIT: 42704, null, in the future, no number, or another timeline: hazard",
    ),
    "gone: null is committed": ClassifierBug(
        XACT_STATUS,
        _xact_status_as(XactStatus.COMMITTED, XactStatus.UNKNOWN),
        "COMMIT: 42704, null, in the future, no number, or another timeline: hazard",
    ),
    "gone: in progress is aborted": ClassifierBug(
        XACT_STATUS,
        _xact_status_as(XactStatus.ABORTED, XactStatus.IN_PROGRESS),
        "ROLLBACK: 42704, in progress: not ended yet",
    ),
    "gone: in progress is committed": ClassifierBug(
        XACT_STATUS,
        _xact_status_as(XactStatus.COMMITTED, XactStatus.IN_PROGRESS),
        "COMMIT: 42704, in progress: not ended yet",
    ),
    "soon: busy is for a person": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.MISCONFIGURED, _is("55000")),
        "COMMIT: 55000 busy with another session: again soon",
    ),
    "soon: busy is done, since another session does it": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.DONE, _is("55000")),
        "ROLLBACK: 55000 busy with another session: again soon",
    ),
    "soon: a lost answer is done": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.DONE, _lost),
        "COMMIT: 57P01 during it, and the answer lost: again soon, and then it is done",
    ),
    "soon: no connection left is for a person": ClassifierBug(
        "syncpoint.participants.postgres.twophase.completion.is_login_rejected",
        lambda message: "FATAL" in message,
        "COMMIT: 53300 no connection left: again, for ever",
    ),
    "slowly: a privilege is tried again soon": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.RETRY, _is("42501")),
        "COMMIT: 42501 not the owner: slowly, and the fix is named",
    ),
    "slowly: the wrong database is tried again soon": ClassifierBug(
        FINISH,
        _finish_as(ResponseClass.RETRY, _is("0A000")),
        "ROLLBACK: 0A000 wrong database: slowly, and the fix is named",
    ),
    "slowly: a refused login is an outage": ClassifierBug(
        "syncpoint.participants.postgres.twophase.completion.is_login_rejected",
        lambda message: False,
        "COMMIT: 28P01 password authentication failed: slowly, and the fix is named",
    ),
    "bug: a gid that is taken is a no": ClassifierBug(
        PREPARE, _prepare_as(ResponseClass.REJECTED, _is("42710")), "42710 duplicate gid: a bug"
    ),
    "list: the branches of all logs are ours": ClassifierBug(
        "syncpoint.participants.postgres.twophase.completion.PostgresBranchCompleter.recover",
        _list_all_logs,
        "the list: branches of our log, and of no other",
    ),
    "list: a standby that lists nothing has nothing prepared": ClassifierBug(
        "syncpoint.participants.postgres.twophase.completion.statements.recover",
        _recover_sql_without_standby_check,
        "the list of a standby, which is empty whatever is prepared: an outage",
    ),
    "list: a standby is connected to like any server": ClassifierBug(
        "syncpoint.participants.postgres.sql.statements.PostgresServerInfo.from_reply",
        lambda reply: msgspec.structs.replace(_parse_server_info(reply), in_recovery=False),
        "the list of a standby, which is empty whatever is prepared: an outage",
    ),
    "list: whichever server answers is the branch's own": ClassifierBug(
        "syncpoint.participants.postgres.twophase.completion.PostgresBranchCompleter._check_cluster",
        lambda *_: None,
        "a branch of another server: slowly, and the fix is named",
    ),
}
