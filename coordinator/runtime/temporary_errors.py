"""Classify errors as temporary, for transactions, steps, services, the consumer and the relay.

`classify` names the `FaultKind` behind an exception of any driver, ORM or HTTP client. Callers
differ only in which faults they can safely retry, and those sets are defined here too. An error
whose meaning depends on its origin is marked by `outages`. No I/O.
"""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import ssl
import traceback
from collections.abc import Iterator
from contextlib import suppress
from enum import Flag, auto
from typing import Any

from ..errors import (
    AlreadyDecided,
    ConfigurationError,
    HeuristicOutcome,
    OutcomeUnknown,
    TransactionAborted,
)
from ..sanitize import get_error_message
from .log_setup import get_sqlstate


class FaultKind(Flag):
    """Why an error may not recur. An exception with several causes can have several faults."""

    NONE = 0
    ABORT = auto()
    """The transaction was aborted and should run again, as after a deadlock."""
    OUTAGE = auto()
    """A participant cannot do its part now, and has committed none of it."""
    NO_RESPONSE = auto()
    """A called service has not voted."""
    REFUSAL = auto()
    """A database, not necessarily a participant, refuses work for now."""
    DISCONNECT = auto()
    """A database connection failed. Unless it belongs to a branch, its work may have committed."""
    INTERRUPTION = auto()
    """A statement hit a timeout or a limit, which the application may have set on purpose."""
    SERVER_ERROR = auto()
    """A database failed in a way that a retry is not known to help."""


RETRIED_BY_TRANSACTIONS = (
    FaultKind.ABORT | FaultKind.OUTAGE | FaultKind.NO_RESPONSE | FaultKind.REFUSAL
)
RETRIED_BY_CONSUMERS = RETRIED_BY_TRANSACTIONS | FaultKind.DISCONNECT
RETRIED_BY_STEPS = FaultKind.ABORT | FaultKind.OUTAGE
"""A step without `attempts` waits for these, and also for its network errors."""
RETRIED_IN_PARTICIPANTS = RETRIED_BY_CONSUMERS | FaultKind.INTERRUPTION
"""For an error that is known to come from a participant, such as the reason for its vote."""

READ_ONLY_SQLSTATE = "25006"
"""PostgreSQL reports a read-only server and a READ ONLY transaction alike, so it must be asked."""
_SQLSTATES = {
    "08": FaultKind.DISCONNECT,
    "08P01": FaultKind.INTERRUPTION,  # protocol_violation, which poolers use for their timeouts
    "25P03": FaultKind.INTERRUPTION,  # idle_in_transaction_session_timeout
    "25P04": FaultKind.INTERRUPTION,  # transaction_timeout
    "40": FaultKind.SERVER_ERROR,
    "40001": FaultKind.ABORT,  # serialization_failure
    "40P01": FaultKind.ABORT,  # deadlock_detected
    "53": FaultKind.SERVER_ERROR,
    "53000": FaultKind.INTERRUPTION,  # insufficient_resources
    "53100": FaultKind.REFUSAL,  # disk_full
    "53200": FaultKind.INTERRUPTION,  # out_of_memory, also for the slots of prepared transactions
    "53300": FaultKind.REFUSAL,  # too_many_connections
    "55000": FaultKind.INTERRUPTION,  # object_not_in_prerequisite_state
    "55P03": FaultKind.INTERRUPTION,  # lock_not_available
    "57": FaultKind.SERVER_ERROR,
    "57014": FaultKind.INTERRUPTION,  # query_canceled
    "57P01": FaultKind.DISCONNECT,  # admin_shutdown
    "57P02": FaultKind.DISCONNECT,  # crash_shutdown
    "57P03": FaultKind.REFUSAL,  # cannot_connect_now
    "57P05": FaultKind.DISCONNECT,  # idle_session_timeout
    "58": FaultKind.SERVER_ERROR,
    "58030": FaultKind.INTERRUPTION,  # io_error
}
"""By SQLSTATE, or else by its class."""
_AWAITED_INTERRUPTIONS = ("25P03", "25P04", "53200", "55P03", "57014")
"""Timeouts and a lack of memory. The other interruptions can recur at every attempt."""
_CONNECTION_LIMIT_SQLSTATE = "53300"
_CONNECTION_LIMIT = re.compile(
    "too many (clients|connections)|remaining connection slots|no more connections allowed"
    "|max_user_connections",
    re.IGNORECASE,
)
"""libpq reports no SQLSTATE for a failed login."""
_STALE_PLAN_FUNCTION = "RevalidateCachedQuery"
"""The PostgreSQL function that rejects a prepared statement after its tables were altered. The
SQLSTATE alone is too broad: it covers every unsupported feature.
"""

_MYSQL_ERRORS = {
    1020: FaultKind.ABORT,  # ER_CHECKREAD, MariaDB's serialization failure
    1021: FaultKind.REFUSAL,  # ER_DISK_FULL
    1037: FaultKind.INTERRUPTION,  # ER_OUTOFMEMORY
    1040: FaultKind.REFUSAL,  # ER_CON_COUNT_ERROR
    1041: FaultKind.INTERRUPTION,  # ER_OUT_OF_RESOURCES
    1047: FaultKind.REFUSAL,  # ER_UNKNOWN_COM_ERROR, from a Galera node that is joining
    1053: FaultKind.DISCONNECT,  # ER_SERVER_SHUTDOWN
    1114: FaultKind.REFUSAL,  # ER_RECORD_FILE_FULL, which is how InnoDB reports a full disk
    1135: FaultKind.REFUSAL,  # ER_CANT_CREATE_THREAD
    1203: FaultKind.REFUSAL,  # ER_TOO_MANY_USER_CONNECTIONS
    1205: FaultKind.INTERRUPTION,  # ER_LOCK_WAIT_TIMEOUT
    1213: FaultKind.ABORT,  # ER_LOCK_DEADLOCK
    1226: FaultKind.REFUSAL,  # ER_USER_LIMIT_REACHED
    1317: FaultKind.INTERRUPTION,  # ER_QUERY_INTERRUPTED
    1412: FaultKind.ABORT,  # ER_TABLE_DEF_CHANGED
    1613: FaultKind.ABORT,  # ER_XA_RBTIMEOUT
    1614: FaultKind.ABORT,  # ER_XA_RBDEADLOCK
    1615: FaultKind.ABORT,  # ER_NEED_REPREPARE
    1637: FaultKind.REFUSAL,  # ER_TOO_MANY_CONCURRENT_TRXS
    1874: FaultKind.REFUSAL,  # ER_INNODB_READ_ONLY
    1927: FaultKind.DISCONNECT,  # ER_CONNECTION_KILLED
    1969: FaultKind.INTERRUPTION,  # ER_STATEMENT_TIMEOUT
    2002: FaultKind.DISCONNECT,  # CR_CONNECTION_ERROR
    2003: FaultKind.DISCONNECT,  # CR_CONN_HOST_ERROR
    2006: FaultKind.DISCONNECT,  # CR_SERVER_GONE_ERROR
    2013: FaultKind.DISCONNECT,  # CR_SERVER_LOST
    2055: FaultKind.DISCONNECT,  # CR_SERVER_LOST_EXTENDED
    3024: FaultKind.INTERRUPTION,  # ER_QUERY_TIMEOUT
    3032: FaultKind.REFUSAL,  # ER_SERVER_OFFLINE_MODE
    3058: FaultKind.ABORT,  # ER_USER_LOCK_DEADLOCK
    3101: FaultKind.ABORT,  # ER_TRANSACTION_ROLLBACK_DURING_COMMIT, a conflict in Group Replication
    3169: FaultKind.DISCONNECT,  # ER_SESSION_WAS_KILLED
    3572: FaultKind.INTERRUPTION,  # ER_LOCK_NOWAIT
    3675: FaultKind.REFUSAL,  # ER_DISK_FULL_NOWAIT
    3989: FaultKind.REFUSAL,  # ER_SCHEMA_READ_ONLY
    9001: FaultKind.REFUSAL,  # ProxySQL has no backend
}
"""By number, because mysqlclient reports no SQLSTATE, and most of these have a generic one."""
_AMBIGUOUS_MYSQL_ERRORS = {
    3: ("No space left", FaultKind.REFUSAL),  # EE_WRITE
    1026: ("No space left", FaultKind.REFUSAL),  # ER_ERROR_ON_WRITE
    1030: ("No space left", FaultKind.REFUSAL),  # ER_GET_ERRNO
    1290: ("read-only", FaultKind.ABORT),  # ER_OPTION_PREVENTS_STATEMENT
    1836: ("read-only", FaultKind.ABORT),  # ER_READ_ONLY_MODE
    4031: ("inactivity", FaultKind.DISCONNECT),  # MySQL's ER_CLIENT_INTERACTION_TIMEOUT
}
"""Numbers that are temporary only with this text in their message."""
_READ_ONLY_MYSQL_ERRORS = 1290, 1836, 1874, 3989
_MYSQL_CLIENT_ERRORS = range(2000, 3000)

_MAY_HAVE_COMMITTED = (OutcomeUnknown, HeuristicOutcome, AlreadyDecided)
_FAULT_ATTRIBUTE = "_syncpoint_fault"
_POSTGRESQL_DRIVERS = ("psycopg", "psycopg2", "psycopg_pool", "asyncpg")
_MYSQL_DRIVERS = ("pymysql", "asyncmy", "MySQLdb")
_DRIVERS = (*_POSTGRESQL_DRIVERS, *_MYSQL_DRIVERS)
_LIBRARIES = (*_DRIVERS, "syncpoint", "django", "sqlalchemy", "httpx", "requests", "aiohttp")
_ERRNOS = {
    getattr(errno, name)
    for name in ("ENETDOWN", "ENETUNREACH", "EHOSTDOWN", "EHOSTUNREACH", "ENETRESET")
    if hasattr(errno, name)
}
_ERROR_CLASSES = (
    *(ConnectionError, TimeoutError, socket.gaierror, asyncio.IncompleteReadError),
    *(ssl.SSLEOFError, ssl.SSLZeroReturnError),
)
_ERROR_CLASS_NAMES = {
    "TransportError",  # httpx
    "ClientConnectionError",  # aiohttp
    "ClientPayloadError",
    "ConnectionError",  # requests, redis, botocore
    "Timeout",
    "TimeoutError",
    "ChunkedEncodingError",
    "IncompleteRead",  # http.client
    "APIConnectionError",  # clients of payment providers
    "OperationalError",  # databases
}
_RETRYABLE_STATUSES = {408, 425, 429, 502, 503, 504}
"""HTTP statuses that indicate a temporary condition."""
_REFUSED_LOGIN_STATUSES = {401, 403, 407}
_RETRYABLE_STEP_STATUSES = {*_RETRYABLE_STATUSES, 500}
_EXHAUSTED_RETRIES = re.compile(r"too many (\d+) error responses")
"""urllib3 reports the last status only in this message."""
_BUG_CLASSES = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError)
"""No application raises these to translate the network error that it handles."""
_RETRYABLE_REGISTRY_STATUSES = {*_RETRYABLE_STATUSES, *_REFUSED_LOGIN_STATUSES, 500}
"""A schema registry also answers 500 while its own store or its leader is unavailable."""
_RETRYABLE_GRPC_CODES = {"UNAVAILABLE", "DEADLINE_EXCEEDED"}
"""Without RESOURCE_EXHAUSTED, which is also the code for a message that is too large."""
_MISTAKE_CLASS_NAMES = {
    "ProgrammingError",  # an invalid option, or a listener's statement
    "DataError",
    "IntegrityError",
    "SyntaxOrAccessError",  # asyncpg
    "ClientConfigurationError",
    "InvalidAuthorizationSpecificationError",
    "LocalProtocolError",  # httpx, for an invalid header
}
_REJECTION = re.compile(
    "authentication failed|no password supplied|pg_hba.conf|does not exist|permission denied for"
    "|not permitted to log in|does not support SSL|rejected SSL upgrade"  # PostgreSQL
    "|Access denied for|Unknown database|not allowed to connect|insecure transport"  # MySQL
    "|certificate verify failed|does not match host name|alert (.*certificate|unknown ca)"
    "|number of parameters"
)
"""A rejected login, certificate or request. libpq reports no SQLSTATE for these."""
_MISCONFIGURED_LOGIN = re.compile(
    "FATAL: +(invalid value for parameter|unrecognized configuration parameter)"
    "|no such (database|user)"  # pgbouncer
)
"""These only use up a step's attempts. Other callers retry them, since a reload may end them."""


def classify(error: BaseException) -> FaultKind:
    """Return the faults behind an exception. It has none if its transaction may have committed."""
    if isinstance(error, TransactionAborted) and error.retryable:
        return FaultKind.ABORT
    wrapped = list(_walk_library_errors(error))
    if any(isinstance(each, _MAY_HAVE_COMMITTED) for each in wrapped):
        return FaultKind.NONE
    faults = FaultKind.NONE
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            faults |= classify(member)
    for each in wrapped:
        fault = _classify_database_error(each)
        if not (is_driver_error(each) and fault is FaultKind.DISCONNECT and is_permanent(each)):
            faults |= fault
        faults |= get_recorded_fault(each)
    if any(isinstance(cause, _MAY_HAVE_COMMITTED) for cause in walk_causes(error)):
        faults &= FaultKind.DISCONNECT
    for cause in walk_causes(error):
        # An application cannot handle a conflict, so its own exception does not hide one.
        faults |= _classify_database_error(cause) & FaultKind.ABORT
    return faults


def classify_sqlstate(sqlstate: str, raised_in: str = "") -> FaultKind:
    """Return the fault behind a PostgreSQL error. `raised_in` is the server's function."""
    if raised_in == _STALE_PLAN_FUNCTION:
        return FaultKind.ABORT
    return _SQLSTATES.get(sqlstate) or _SQLSTATES.get(sqlstate[:2], FaultKind.NONE)


def is_temporary_in_postgresql(error: BaseException) -> bool:
    """Return whether a participant's driver error, without its causes, may not recur."""
    if not _is_postgresql_error(error):
        return False
    return bool(_classify_postgresql_error(error) & RETRIED_IN_PARTICIPANTS)


def is_lasting_in_postgresql(error: BaseException) -> bool:
    """Return whether an error that a participant would retry must still use up a limited attempt.

    Examples are a rejected login, and SQLSTATE 55000 for a table without a replica identity.
    """
    retried = list(filter(is_temporary_in_postgresql, walk_causes(error)))
    return bool(retried) and all(map(_may_last, retried))


def is_at_connection_limit(error: BaseException) -> bool:
    """Return whether a database has refused a login because it has too many connections."""
    return any(
        get_sqlstate(cause) == _CONNECTION_LIMIT_SQLSTATE
        or _CONNECTION_LIMIT.search(get_error_message(cause))
        for cause in filter(is_driver_error, walk_causes(error))
    )


def is_network_error(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, is a transient network error."""
    return any(map(indicates_network_error, walk_causes(error)))


def is_network_error_of_step(error: BaseException) -> bool:
    """Like `is_network_error`, but with the HTTP status 500, more clients, and no invalid requests.

    A step may be retried without limit for these, so its own bugs must not be among them. Neither
    is one that occurs in a group with a network error, or while the step handles such an error.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_network_error_of_step, error.exceptions))
    is_bug = isinstance(error, _BUG_CLASSES) and _get_package(error) == "builtins"
    if is_bug and error.__cause__ is None:
        return False
    return any(map(_indicates_network_error_of_step, walk_causes(error)))


def is_database_conflict(error: BaseException) -> bool:
    """Return whether a database has asked for a retry, which shows that it can be reached."""
    return any(FaultKind.ABORT in _classify_database_error(cause) for cause in walk_causes(error))


def is_rejected_connection(error: BaseException) -> bool:
    """Return whether a driver may have failed to connect for a lasting reason, like a password."""
    return any(
        is_driver_error(cause) and _REJECTION.search(get_error_message(cause))
        for cause in walk_causes(error)
    )


def is_outage_at_open(error: BaseException) -> bool:
    """Return whether a participant failed to open because of an outage, and not of its settings."""
    cause = error.__cause__
    if cause is None or any(map(is_permanent, walk_causes(cause))):
        return False
    is_unavailable = _has_class(cause, "DatabaseUnavailable", "KafkaUnavailable")
    return is_unavailable or indicates_network_error(cause)


def find_read_only_errors(error: BaseException) -> list[BaseException]:
    """Return PostgreSQL's refusals of a write among an error and its causes."""
    causes = filter(_is_postgresql_error, walk_causes(error))
    return [cause for cause in causes if get_sqlstate(cause) == READ_ONLY_SQLSTATE]


def is_from_read_only_mysql(error: BaseException) -> bool:
    """Return whether a read-only MySQL server or schema, not transaction, has refused a write."""
    return any(
        _get_package(cause) in _MYSQL_DRIVERS
        and _classify_mysql_error(cause)
        and cause.args[0] in _READ_ONLY_MYSQL_ERRORS
        for cause in walk_causes(error)
        if cause.args
    )


def record_fault(error: BaseException, fault: FaultKind) -> None:
    """Record a fault that the exception itself does not show."""
    vars(error)[_FAULT_ATTRIBUTE] = fault


def get_recorded_fault(error: BaseException) -> FaultKind:
    """Return the fault that `record_fault` has recorded, if any."""
    fault: FaultKind = vars(error).get(_FAULT_ATTRIBUTE, FaultKind.NONE)
    return fault


# Single exceptions, without their causes.


def _classify_database_error(error: BaseException) -> FaultKind:
    package = _get_package(error)
    if package in _MYSQL_DRIVERS:
        return _classify_mysql_error(error)
    if _is_postgresql_error(error):
        return _classify_postgresql_error(error)
    if package == "syncpoint" and _has_class(error, "DatabaseUnavailable"):  # one in each adapter
        return FaultKind.DISCONNECT
    return classify_sqlstate(get_sqlstate(error) or "") & FaultKind.ABORT  # any other driver


def _classify_mysql_error(error: BaseException) -> FaultKind:
    number = error.args[0] if error.args and isinstance(error.args[0], int) else 0
    if number in _AMBIGUOUS_MYSQL_ERRORS:
        text, fault = _AMBIGUOUS_MYSQL_ERRORS[number]
        return fault if text in str(error) else FaultKind.NONE
    if get_sqlstate(error) == "40001":  # a trigger can signal it under any number
        return FaultKind.ABORT
    return _MYSQL_ERRORS.get(number, FaultKind.NONE)


def _classify_postgresql_error(error: BaseException) -> FaultKind:
    if is_stale_plan_error(error):
        return FaultKind.ABORT
    if _has_severity(error, "PANIC"):  # as for a full WAL disk, possibly after the commit
        return FaultKind.DISCONNECT
    if sqlstate := get_sqlstate(error):
        return classify_sqlstate(sqlstate)
    if isinstance(error, OSError) or _has_class(error, "OperationalError"):
        return FaultKind.DISCONNECT
    message = get_error_message(error)
    if "connection is closed" in message or "closed the connection" in message:
        return FaultKind.DISCONNECT
    # These follow a lost connection, but also the use of one that the application has given up.
    if "connection already closed" in message or "released back to the pool" in message:
        return FaultKind.INTERRUPTION
    return FaultKind.NONE


def _may_last(error: BaseException) -> bool:
    fault = _classify_postgresql_error(error)
    if fault is FaultKind.INTERRUPTION and not _has_severity(error, "FATAL"):
        # An error without a SQLSTATE may follow a lost connection.
        sqlstate = get_sqlstate(error)
        return bool(sqlstate) and sqlstate not in _AWAITED_INTERRUPTIONS
    # With FATAL, the server or a pooler has refused or ended the connection.
    return fault in (FaultKind.DISCONNECT | FaultKind.INTERRUPTION) and (
        is_permanent(error) or _MISCONFIGURED_LOGIN.search(get_error_message(error)) is not None
    )


def _has_severity(error: BaseException, severity: str) -> bool:
    diagnostics = getattr(error, "diag", error)  # asyncpg keeps them in the error
    names = "severity_nonlocalized", "severity_en", "severity"  # a pooler sends only the last
    return any(getattr(diagnostics, name, None) == severity for name in names)


def _is_postgresql_error(error: BaseException) -> bool:
    if isinstance(error, OSError):  # asyncpg does not wrap the errors of its socket
        frames = traceback.walk_tb(error.__traceback__)
        modules = (frame.f_globals.get("__name__") for frame, _ in frames)
        return "asyncpg.connect_utils" in modules
    packages = (cls.__module__.partition(".")[0] for cls in type(error).__mro__)
    return any(package in _POSTGRESQL_DRIVERS for package in packages)


def is_driver_error(error: BaseException) -> bool:
    """Return whether a database driver, or its socket, may have raised the error."""
    return isinstance(error, OSError) or _get_package(error) in _DRIVERS


def is_permanent(error: BaseException) -> bool:
    """Return whether a failure to connect will last until its cause is corrected."""
    is_mistake = _has_class(error, *_MISTAKE_CLASS_NAMES)
    return is_mistake or _REJECTION.search(get_error_message(error)) is not None


def is_stale_plan_error(error: BaseException) -> bool:
    """Return True if a prepared statement predates a schema change and must be prepared again."""
    with suppress(Exception):  # the exception's own `__getattr__` may raise anything
        return _STALE_PLAN_FUNCTION in (
            getattr(getattr(error, "diag", None), "source_function", None),
            getattr(error, "server_source_function", None),  # asyncpg
        )
    return False


def indicates_network_error(error: BaseException) -> bool:
    """Return whether the error itself, without its causes, is a transient network error."""
    if isinstance(error, _ERROR_CLASSES) or (isinstance(error, OSError) and error.errno in _ERRNOS):
        return True
    classes = type(error).__mro__
    if any(cls.__name__ in _ERROR_CLASS_NAMES and cls.__module__ != "sqlite3" for cls in classes):
        return True
    return get_http_status(error) in _RETRYABLE_STATUSES


def _indicates_network_error_of_step(error: BaseException) -> bool:
    if _get_received_status(error) in _RETRYABLE_STEP_STATUSES:
        return True
    if indicates_network_error(error):
        return not _is_invalid_request(error)
    # asyncpg has no OperationalError.
    is_unavailable = _classify_database_error(error) & (FaultKind.DISCONNECT | FaultKind.REFUSAL)
    return bool(is_unavailable) and _is_postgresql_error(error) and not is_permanent(error)


def _get_received_status(error: BaseException) -> object:
    """Like `get_http_status`, but also for Stripe, botocore and the retries of urllib3."""
    if _get_package(error) == "urllib3" and (found := _EXHAUSTED_RETRIES.match(str(error))):
        return int(found[1])
    match vars(error):
        case {"http_status": int(status)}:
            return status
        case {"response": {"ResponseMetadata": {"HTTPStatusCode": int(status)}}}:
            return status
    # A class's own status, as in Django REST framework, is what the application would respond.
    received = get_http_status(error)
    return None if received == get_http_status(type(error)) else received


def _is_invalid_request(error: BaseException) -> bool:
    """Return whether an error has a network error's class, but reports a wrong URL or statement."""
    if not _has_class(error, "OperationalError"):
        return _has_class(error, "UnsupportedProtocol", "LocalProtocolError")  # httpx
    for each in _walk_library_errors(error):
        package = _get_package(each)
        if package == "sqlite3":
            return "is locked" not in get_error_message(each)
        if package in _MYSQL_DRIVERS:  # they raise it even for an unknown column
            number = each.args[0] if each.args else None
            is_from_server = isinstance(number, int) and number not in _MYSQL_CLIENT_ERRORS
            return is_from_server and not _classify_mysql_error(each)
        if package in _POSTGRESQL_DRIVERS:
            return not _classify_postgresql_error(each)
    return False


def indicates_service_outage(error: BaseException) -> bool:
    """Like `indicates_network_error`, but also for gRPC and Confluent's schema registry client.

    Only consumers use this. A step without `attempts` runs once on these clients' errors.
    """
    details: Any = error
    with suppress(Exception):  # another library may have a class of the same name
        if _has_class(error, "RpcError") and details.code().name in _RETRYABLE_GRPC_CODES:
            return True
        if _has_class(error, "SchemaRegistryError"):
            return details.http_status_code in _RETRYABLE_REGISTRY_STATUSES
    if _get_package(error) == "confluent_kafka" and _has_class(error, "OAuthTokenError"):
        return True
    return indicates_network_error(error)


def indicates_unusable_service(error: BaseException) -> bool:
    """Return whether a server has failed, or has refused the client's login or TLS connection."""
    status = _get_received_status(error)
    if isinstance(status, int) and (status in _REFUSED_LOGIN_STATUSES or 500 <= status < 600):
        return True
    return isinstance(error, ssl.SSLError)


def get_http_status(error: BaseException | type[BaseException]) -> object:
    """Return the HTTP status of an httpx, requests, aiohttp or urllib error, or None."""
    with suppress(Exception):  # a property of the application's exception may raise anything
        response = getattr(error, "response", error)
        for name in ("status_code", "status", "code"):
            status = getattr(response, name, None)
            if type(status) is int:
                return status
    return None


def _has_class(error: BaseException, *names: str) -> bool:
    return any(cls.__name__ in names for cls in type(error).__mro__)


# Causes.


def walk_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all its causes, including group members and DBAPI errors."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        cause = pending.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        pending += [cause.__cause__, cause.__context__]
        with suppress(Exception):  # the exception's own `__getattr__` may raise anything
            original = getattr(cause, "orig", None)  # SQLAlchemy keeps the driver's error there
            pending.append(original if isinstance(original, BaseException) else None)
        if isinstance(cause, BaseExceptionGroup):
            pending += cause.exceptions


def _walk_library_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, and those that a library or an exception group has wrapped in it.

    An application that catches an outage and raises its own exception has handled the outage.
    """
    seen: set[int] = set()
    pending: list[object] = [error]
    while pending:
        each = pending.pop()
        if not isinstance(each, BaseException) or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions
        elif _is_wrapper(each):
            pending.append(each.__cause__ or getattr(each, "orig", None) or each.__context__)


def _is_wrapper(error: BaseException) -> bool:
    package = _get_package(error)
    is_from_server = package in _DRIVERS and get_sqlstate(error) is not None
    return package in _LIBRARIES and not (is_from_server or isinstance(error, ConfigurationError))


def _get_package(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
