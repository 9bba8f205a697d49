"""SQL that ends an unprepared branch soon after its deadline, even if its process is silent.

An idle timeout is not enough: each statement restarts it, and it does not run during a lock wait or
an incomplete message. From PostgreSQL 17, `transaction_timeout` covers those cases, and a branch
lowers it if the session has one. It never starts that timer, since the server would then ignore the
application's own SET LOCAL.

Otherwise, BEGIN publishes the limit as a shared advisory lock, the *limit lock*, and a sweep
terminates the sessions that exceed theirs. The first key is a fixed prefix and the limit in
seconds, and the second identifies the log. If no reset will release the lock with the branch, that
key includes the microsecond at which the transaction started, so that it applies to no later
transaction of the session. All times are the server's.

A query in the branch would take its snapshot, after which SET TRANSACTION fails. So the lock is a
session's, and is taken in a transaction of its own to which the branch is chained. It lasts until
the session's reset or its next branch, and does not pass to the prepared transaction. Behind a
pooler, and after a deferred BEGIN, the message that ends the branch releases it.

PostgreSQL cannot check and signal a session atomically. An owner that resumes in between may lose
the session's next transaction instead, as with any lost connection.
"""

from __future__ import annotations

import zlib

from syncpoint.coordinator.model import LogId, Xid

MAX_LOCK_SECONDS = 0x3FFF
DECISION_WAIT_SECONDS = 60
"""How long a live owner's read-only branch may wait for the decision after its deadline."""
SCAN_INTERVAL = 16
"""One in this many branches looks for forgotten limit locks, since reading `pg_locks` is costly."""

_PREFIX = 0x5350_C000
_KEY_MASK = 0x7FFF_FFFF
_SETTING = "'syncpoint.limit_lock'"
_HELD_KEYS = f"current_setting({_SETTING}, true)"

IS_LIMIT_LOCK = (
    "(locktype = 'advisory' AND objsubid = 2 AND mode = 'ShareLock' "
    f"AND classid BETWEEN {_PREFIX} AND {_PREFIX + MAX_LOCK_SECONDS})"
)
"""A condition on a row of `pg_locks`."""

# The rights must be everyone's, because the application may change the session's role.
ALLOWS_LIMIT_LOCKS = """
has_table_privilege('public', 'pg_catalog.pg_locks', 'SELECT')
AND has_table_privilege('public', 'pg_catalog.pg_database', 'SELECT')
AND has_table_privilege('public', 'pg_catalog.pg_roles', 'SELECT')
AND has_table_privilege('public', 'pg_catalog.pg_prepared_xacts', 'SELECT')
AND (SELECT bool_and(has_function_privilege('public', to_regprocedure(name)::oid, 'EXECUTE'))
       FROM unnest(ARRAY[
           'pg_try_advisory_lock_shared(int, int)', 'pg_advisory_unlock_shared(int, int)',
           'set_config(text, text, bool)', 'pg_lock_status()', 'pg_stat_get_activity(int)',
           'pg_prepared_xact()', 'pg_is_in_recovery()']) AS name)"""

AS_LOGIN_ROLE = b"SET LOCAL ROLE NONE; "
"""Starts a message that inspects the login role's sessions, which another role may not do."""

_UNLOCK_HELD = (
    "pg_advisory_unlock_shared("
    f"(nullif({_HELD_KEYS}, '')::int[])[1], (nullif({_HELD_KEYS}, '')::int[])[2])"
)
# The server warns if the application has released all advisory locks in the meantime.
_HIDE_WARNINGS = "set_config('client_min_messages', 'error', true)"
_UNLOCK = f"{_HIDE_WARNINGS}, {_UNLOCK_HELD}"
_UNLOCK_LISTED = (
    "SELECT count(pg_advisory_unlock_shared(classid::int, objid::int)) FROM pg_locks "
    f"WHERE pid = pg_backend_pid() AND {IS_LIMIT_LOCK}"
)
UNLOCK_LIMITS = f"({_UNLOCK_LISTED})"
"""An expression that releases the session's limit locks, and no others."""


def limit_seconds(idle_limit_ms: int) -> int:
    """Return a branch's limit. The server ignores an idle limit that is not shorter."""
    return idle_limit_ms // 1000 + 1


def take_limit_lock(xid: Xid, seconds: int, *, will_reset: bool) -> str:
    """Build the statements that follow BEGIN, and give the session its limit lock.

    Unless `will_reset`, they must be sent as one message, whose time is then also the start of the
    chained transaction. In a pipeline, each command has a time of its own.
    """
    limit_key = _PREFIX + seconds
    if will_reset:
        keys = f"{limit_key}, {_log_key(xid.log)}"
        return f"SELECT pg_try_advisory_lock_shared({keys}); END AND CHAIN"
    # Parsing and planning cost far more than the lock, so the second key is written only once.
    keys = f"concat('{{{limit_key},', {_transaction_key(xid.log, 'statement_timestamp()')}, '}}')"
    stored_key = f"(set_config({_SETTING}, {keys}, false)::int[])[2]"
    unlock = _UNLOCK
    if zlib.crc32(str(xid).encode()) % SCAN_INTERVAL == 0:
        unlock += f", ({_UNLOCK_LISTED} AND {_HELD_KEYS} = '')"  # RESET ALL clears only the setting
    return f"SELECT {unlock}, pg_try_advisory_lock_shared({limit_key}, {stored_key}); END AND CHAIN"


def release_limit_lock(log: LogId, seconds: int) -> str:
    """Build the query that undoes `take_limit_lock` with `will_reset`, and changes nothing else."""
    keys = f"{_PREFIX + seconds}, {_log_key(log)}"
    return f"SELECT {_HIDE_WARNINGS}, pg_advisory_unlock_shared({keys})"


def limit_own_transaction(log: LogId) -> str:
    """Build the message that adds a limit lock to a branch that `transaction_timeout` limits.

    That timer does not interrupt a reply that the client has stopped reading. The query takes the
    snapshot, so this suits only Syncpoint's own transactions.
    """
    seconds = "ceil(extract(epoch FROM current_setting('transaction_timeout')::interval))::int"
    return (
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; "
        f"SELECT pg_try_advisory_xact_lock_shared({_PREFIX} + seconds, {_log_key(log)}) "
        f"FROM (SELECT {seconds} AS seconds) AS setting "
        f"WHERE seconds BETWEEN 1 AND {MAX_LOCK_SECONDS}"
    )


def with_unlock(ending: bytes) -> bytes:
    """Make the message that ends a branch release its limit lock, without returning more rows.

    A pooler may pass the backend to another client, which must not inherit the lock.
    """

    def build_query(unlock: str) -> bytes:
        return f"SELECT WHERE num_nulls({unlock}, set_config({_SETTING}, '', false)) < 0".encode()

    if ending.endswith(b"ROLLBACK"):  # a failed transaction runs no query
        begin = b"BEGIN ISOLATION LEVEL READ COMMITTED"
        return b"; ".join((ending, begin, build_query(UNLOCK_LIMITS), b"COMMIT"))
    return build_query(_UNLOCK_HELD) + b"; " + ending  # an error must not follow a commit


def extend_limit(transaction_timeout: int, *, uses_limit_locks: bool) -> bytes:
    """Build the message that lets an idle branch stay open for `DECISION_WAIT_SECONDS`."""
    text = f"SET LOCAL idle_in_transaction_session_timeout = '{DECISION_WAIT_SECONDS}s'"
    if transaction_timeout:
        text += "; SET LOCAL transaction_timeout = 0"
    elif uses_limit_locks:
        text += f"; SELECT {UNLOCK_LIMITS}, set_config({_SETTING}, '', false)"
    return text.encode()


def with_age_check(listing: bytes) -> bytes:
    """Extend `statements.recover` by a row of NULLs, which it returns if a branch may be overdue.

    That usually saves `find_overdue`, which costs more to plan than the whole listing.
    """
    check = (
        " UNION ALL SELECT NULL, NULL, NULL WHERE EXISTS (SELECT FROM pg_stat_get_activity(NULL) "
        "WHERE backend_type = 'client backend' AND xact_start < now() - interval '1 s')"
    )
    return AS_LOGIN_ROLE + listing + check.encode()


def find_overdue(log: LogId) -> bytes:
    """Build the query that returns a row for each overdue branch."""
    return AS_LOGIN_ROLE + f"SELECT activity.pid {_from_overdue(log)}".encode()


def terminate_overdue(log: LogId) -> bytes:
    """Build the query that terminates the sessions of overdue branches, with a row for each."""
    query = f"SELECT pg_terminate_backend(activity.pid) {_from_overdue(log)}"
    return AS_LOGIN_ROLE + query.encode()


def _from_overdue(log: LogId) -> str:
    """Build the clauses that select the overdue sessions that this role may signal.

    One that waits for a standby is spared: ending it would expose a commit that is not replicated.
    The lateral call reads the activity after the locks, so a limit meets no earlier transaction.
    """
    return f"""FROM pg_locks, pg_stat_get_activity(pg_locks.pid) AS activity
WHERE {IS_LIMIT_LOCK} AND pg_locks.pid = activity.pid
  AND objid::bigint IN ({_log_key(log)}, {_transaction_key(log, "xact_start")})
  AND xact_start + (classid::bigint - {_PREFIX}) * interval '1 s' < now()
  AND datid = (SELECT oid FROM pg_database WHERE datname = current_database())
  AND wait_event IS DISTINCT FROM 'SyncRep'
  AND (pg_has_role(usesysid, 'USAGE') OR pg_has_role('pg_signal_backend', 'USAGE'))
  AND (current_setting('is_superuser')::bool
       OR usesysid NOT IN (SELECT oid FROM pg_roles WHERE rolsuper))"""


def _log_key(log: LogId) -> int:
    return zlib.crc32(log.encode()) & _KEY_MASK


def _transaction_key(log: LogId, start: str) -> str:
    # A quoted number takes the other operand's type, which saves a cast or an operator search.
    microseconds = f"(extract(epoch FROM {start}) * '1000000')::bigint"
    return f"({microseconds} # '{_log_key(log)}') & '{_KEY_MASK}'"
