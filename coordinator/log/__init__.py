"""Create a decision log and its membership from a URL.

    memory:                     in this process only; a new log each time
    memory:NAME                 a named log, shared within this process
    sqlite:///log.db            a file, relative to the working directory or to `syncpoint.toml`
    sqlite:////var/lib/log.db   a file with an absolute path
    postgresql://log@db/shop    a dedicated schema in a PostgreSQL database
    paxos://log@a,b,c/shop      the same in three or five databases; a majority must be up
    etcd://a:2379,b:2379/shop   keys below shop/ in an etcd cluster; etcds: for TLS

Membership is stored in the directory `<file>.members` for SQLite, in the process for a memory log,
and in the log's own store otherwise.

The *horizon* is the point in time before which finished records may have been purged. Transaction
ids begin with a timestamp, and an id below the horizon can get no new record. A *claim* reserves a
key, such as an idempotency key, for one transaction. A decision is *delegated* if the commit of a
last resource determines the outcome.
"""

from __future__ import annotations

import re
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from ..errors import ConfigurationError
from ..passwords import may_contain_password, redacted_repr
from .url import URL_HINT, normalize_log_url

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from pathlib import Path

    from ..members.base import Heartbeat, Membership
    from ..model import MemberId
    from ..urls.sources import URLSource
    from .base import Log
    from .state import LogState

_SQLITE_OPTION = re.compile(r"[?&](?:cache|check_same_thread|mode|timeout|uri)=\w+")
_UNSUPPORTED_SCHEMES = frozenset({"http", "https"})

_named_memory_logs: dict[
    str, tuple[LogState, dict[MemberId, Heartbeat], dict[MemberId, bytes]]
] = {}
"""Named in-memory logs, which last as long as the process."""


def open_log(url: URLSource) -> tuple[Log, Membership]:
    """Return the log and the membership for a URL, not yet opened or joined.

    Creates no file. Raises `ConfigurationError` that names the invalid part of the URL.
    """
    url = normalize_log_url(url)
    scheme, colon, rest = url.partition(":")
    if not colon or re.fullmatch(r"[\"']?[\w+.-]+", scheme) is None:
        raise ConfigurationError(
            f"the log's URL {redacted_repr(url)} has no scheme before a colon: {URL_HINT}"
        )
    if scheme == "memory":
        return _open_memory(rest)
    if scheme == "sqlite":
        return _open_sqlite(rest)
    if scheme in _NETWORK_BACKENDS:
        return _NETWORK_BACKENDS[scheme](url)
    if scheme.startswith("paxos+"):
        return _open_paxos(url)
    # Other URLs may hold a password, so only the scheme is shown.
    intended = scheme.lstrip("\"'").lower().partition("+")[0]
    if intended in ("memory", "sqlite", *_NETWORK_BACKENDS):
        raise ConfigurationError(
            f"the log's URL begins with {scheme + colon!r}: write {intended}: without the name of "
            "a driver, and without quotes around the URL"
        )
    if intended in ("mysql", "mariadb"):
        raise ConfigurationError(
            f"there is no log of the kind {intended}: MySQL and MariaDB can be participants, but "
            f"cannot store the decision log: {URL_HINT}"
        )
    if not rest.startswith("//") and may_contain_password(url):  # the "scheme" may be a token
        raise ConfigurationError(f"the log's URL has no known scheme: {URL_HINT}")
    if scheme in _UNSUPPORTED_SCHEMES:
        raise ConfigurationError(
            f"a log of the kind {scheme}: is not built into this version: {URL_HINT}"
        )
    raise ConfigurationError(f"there is no log of the kind {scheme}: {URL_HINT}")


@asynccontextmanager
async def open_only_log(url: str) -> AsyncIterator[tuple[Log, Membership]]:
    """Open a log for the block, without joining it or opening participants.

    Raises:
        ConfigurationError: The URL is invalid, or the log cannot be used.
        LogUnavailable: The log cannot be reached.
    """
    log, members = open_log(url)
    await log.open()
    try:
        yield log, members
    finally:
        await log.close()


def require_log_file(url: str) -> None:
    """Raise `ConfigurationError` if the log is a missing file, which opening it would create."""
    file = get_log_file(url)
    if file is not None and not file.exists():
        raise ConfigurationError(
            f"there is no decision log at {file}, which the setting `log` names: correct that, or "
            "restore its backup; a new log is created by the first service that opens it"
        )


def get_log_file(url: str) -> Path | None:
    """Return the path of an SQLite log, or None for other logs. Raises like `open_log`."""
    from .sqlite import SQLiteLog

    log, _ = open_log(url)
    return log.path if isinstance(log, SQLiteLog) else None


def _open_memory(name: str) -> tuple[Log, Membership]:
    from ..members.memory import MemoryMembership
    from .memory import MemoryLog, new_log_state

    if "/" in name or "?" in name:
        raise ConfigurationError(
            f"the log's URL {redacted_repr(f'memory:{name}')} has a path: write memory: or "
            "memory:NAME"
        )
    if not name:
        return MemoryLog(), MemoryMembership()
    if name not in _named_memory_logs:
        _named_memory_logs[name] = new_log_state(), {}, {}
    register, table, waits = _named_memory_logs[name]
    return MemoryLog(register), MemoryMembership(table, waits)


def _open_sqlite(rest: str) -> tuple[Log, Membership]:
    from ..members.files import FileMembership
    from .sqlite import SQLiteLog

    path = _parse_sqlite_path(rest)
    log = SQLiteLog(path)
    return log, FileMembership(log.path.with_name(log.path.name + ".members"))


def _open_etcd(url: str) -> tuple[Log, Membership]:
    from ..members.kv import KVMembership
    from ..stores.etcd.client import EtcdStore
    from ..stores.etcd.messages import EtcdURL
    from .etcd import EtcdLog

    location = EtcdURL.parse(url)
    log = EtcdLog(location)
    return log, KVMembership(location.prefix, log.guarded(partial(EtcdStore, location)))


def _open_zookeeper(url: str) -> tuple[Log, Membership]:
    from ..members.kv import KVMembership
    from ..stores.zookeeper.client import ZooKeeperStore, ZooKeeperURL
    from .zookeeper import ZooKeeperLog

    location = ZooKeeperURL.parse(url)
    log = ZooKeeperLog(location)
    return log, KVMembership(location.prefix, log.guarded(partial(ZooKeeperStore, location)))


def _open_consul(url: str) -> tuple[Log, Membership]:
    from ..members.kv import KVMembership
    from ..stores.consul.client import ConsulStore
    from ..stores.consul.keys import ConsulURL
    from .consul import ConsulLog

    location = ConsulURL.parse(url)
    log = ConsulLog(location)
    return log, KVMembership(location.prefix, log.guarded(partial(ConsulStore, location)))


def _open_postgresql(url: str) -> tuple[Log, Membership]:
    from ..members.kv import KVMembership
    from ..stores.postgresql.url import PostgresURL
    from .postgresql import PostgreSQLLog
    from .postgresql.log import PREFIX

    log = PostgreSQLLog(PostgresURL.parse(url))
    return log, KVMembership(PREFIX, log.guarded(log.connect_heartbeats), keeps_versions=True)


def _open_paxos(url: str) -> tuple[Log, Membership]:
    from ..members.kv import KVMembership
    from ..stores.paxos.client import PaxosStore
    from ..stores.paxos.url import PaxosURL
    from .paxos import PREFIX, PaxosLog

    location = PaxosURL.parse(url)
    return PaxosLog(location), KVMembership(
        PREFIX, partial(PaxosStore, location), keeps_versions=True
    )


_NETWORK_BACKENDS: dict[str, Callable[[str], tuple[Log, Membership]]] = {
    "postgresql": _open_postgresql,
    "postgres": _open_postgresql,
    "paxos": _open_paxos,
    "etcd": _open_etcd,
    "etcds": _open_etcd,
    "zookeeper": _open_zookeeper,
    "zookeepers": _open_zookeeper,
    "consul": _open_consul,
    "consuls": _open_consul,
}
"""Factories of the logs that several machines can share, by URL scheme."""


def _parse_sqlite_path(rest: str) -> str:
    url = f"sqlite:{rest}"
    is_plain_path = rest.startswith("///") and not set("?#") & set(rest) and rest[-1] != "/"
    if not is_plain_path and may_contain_password(_SQLITE_OPTION.sub("", url)):
        raise ConfigurationError(
            "the log's URL is malformed: an SQLite log takes only the path of a file, without a "
            "login or options, as in sqlite:///log.db"
        )
    for separator in "?#":
        if separator in rest:
            raise ConfigurationError(
                f"the log's URL {url} has {rest[rest.index(separator) :]!r} after its "
                "path: an SQLite "
                "log takes no options there"
            )
    if not rest.startswith("///"):
        slashes = len(rest) - len(rest.lstrip("/"))
        path = rest.lstrip("/")
        raise ConfigurationError(
            f"the log's URL {url} has {slashes} slashes after sqlite: and needs three before a "
            f"path: write sqlite:///{path} for a relative path, sqlite:////{path} for an "
            "absolute one"
        )
    path = rest[3:]
    if path == ":memory:":
        raise ConfigurationError(f"the log's URL {url} names no file: write memory: instead")
    if not path.strip("/"):
        raise ConfigurationError(f"the log's URL {url} has an empty path: {URL_HINT}")
    if path.endswith("/"):
        raise ConfigurationError(f"the log's URL {url} names a directory: add a file's name to it")
    return path
