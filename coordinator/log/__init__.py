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
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from syncpoint.coordinator.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from syncpoint.coordinator.log.base import Log
    from syncpoint.coordinator.log.register import Register
    from syncpoint.coordinator.members.base import Beat, Members
    from syncpoint.coordinator.model import MemberId

_KINDS = (
    "use memory:, memory:NAME, sqlite:///relative.db, sqlite:////absolute/path.db, "
    "postgresql://log@host/database, paxos://log@host,host,host/database, or etcd://, "
    "zookeeper:// or consul:// with host,host/prefix"
)
_NOT_BUILT = frozenset({"http", "https"})

_named: dict[str, tuple[Register, dict[MemberId, Beat]]] = {}
"""Named in-memory logs, which last as long as the process."""


def open_log(url: str) -> tuple[Log, Members]:
    """Return the log and the membership for a URL, not yet opened or joined.

    Accesses no file. Raises `ConfigurationError` that names the invalid part of the URL.
    """
    if not isinstance(url, str):
        raise ConfigurationError(f"the log is {url!r}, which is not a URL: {_KINDS}")
    scheme, colon, rest = url.partition(":")
    if not colon:
        raise ConfigurationError(f"the log's URL {url!r} has no scheme before a colon: {_KINDS}")
    if scheme == "memory":
        return _memory(rest)
    if scheme == "sqlite":
        return _sqlite(rest)
    if scheme in _SHARED:
        return _SHARED[scheme](url)
    # Other URLs may hold a password, so only the scheme is shown.
    intended = scheme.strip(" \t\r\n\"'").lower().partition("+")[0]
    if intended in ("memory", "sqlite", *_SHARED):
        raise ConfigurationError(
            f"the log's URL begins with {scheme + colon!r}: write {intended}: in lower "
            "case, without "
            "the name of a driver, and without quotes or spaces around the URL"
        )
    if scheme in _NOT_BUILT:
        raise ConfigurationError(
            f"a log of the kind {scheme}: is not built into this version: {_KINDS}"
        )
    raise ConfigurationError(f"there is no log of the kind {scheme}: {_KINDS}")


def file_of(url: str) -> Path | None:
    """Return the path of an SQLite log, or None for other logs. Raises like `open_log`."""
    from syncpoint.coordinator.log.sqlite import SQLiteLog

    log, _ = open_log(url)
    return log.path if isinstance(log, SQLiteLog) else None


def _memory(name: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.log.memory import MemoryLog, new_register
    from syncpoint.coordinator.members.local import LocalMembers

    if "/" in name or "?" in name:
        raise ConfigurationError(
            f"the log's URL memory:{name} has a path: write memory: or memory:NAME"
        )
    if not name:
        return MemoryLog(), LocalMembers()
    if name not in _named:
        _named[name] = new_register(), {}
    register, table = _named[name]
    return MemoryLog(register), LocalMembers(table)


def _sqlite(rest: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.log.sqlite import SQLiteLog
    from syncpoint.coordinator.members.files import FileMembers

    path = _path(rest)
    log = SQLiteLog(path)
    return log, FileMembers(log.path.with_name(log.path.name + ".members"))


def _etcd(url: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.etcd.client import Etcd
    from syncpoint.coordinator.etcd.place import EtcdPlace
    from syncpoint.coordinator.log.etcd import EtcdLog
    from syncpoint.coordinator.members.shared import SharedMembers

    location = EtcdPlace.parse(url)
    log = EtcdLog(location)
    return log, SharedMembers(location.prefix, log.guarded(partial(Etcd, location)))


def _zookeeper(url: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.log.zookeeper import ZooKeeperLog
    from syncpoint.coordinator.members.shared import SharedMembers
    from syncpoint.coordinator.zookeeper.client import ZooKeeper
    from syncpoint.coordinator.zookeeper.place import ZooKeeperPlace

    location = ZooKeeperPlace.parse(url)
    log = ZooKeeperLog(location)
    return log, SharedMembers(location.prefix, log.guarded(partial(ZooKeeper, location)))


def _consul(url: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.consul.client import Consul
    from syncpoint.coordinator.consul.place import ConsulPlace
    from syncpoint.coordinator.log.consul import ConsulLog
    from syncpoint.coordinator.members.shared import SharedMembers

    location = ConsulPlace.parse(url)
    log = ConsulLog(location)
    return log, SharedMembers(location.prefix, log.guarded(partial(Consul, location)))


def _postgresql(url: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.log.postgresql import PostgreSQLLog
    from syncpoint.coordinator.log.postgresql.log import PREFIX
    from syncpoint.coordinator.members.shared import SharedMembers
    from syncpoint.coordinator.postgresql.place import PostgreSQLPlace

    log = PostgreSQLLog(PostgreSQLPlace.parse(url))
    return log, SharedMembers(PREFIX, log.guarded(log.connect_heartbeats))


def _paxos(url: str) -> tuple[Log, Members]:
    from syncpoint.coordinator.log.paxos import PaxosLog
    from syncpoint.coordinator.log.paxos.log import PREFIX
    from syncpoint.coordinator.members.shared import SharedMembers
    from syncpoint.coordinator.paxos.client import Paxos
    from syncpoint.coordinator.paxos.place import PaxosPlace

    location = PaxosPlace.parse(url)
    return PaxosLog(location), SharedMembers(PREFIX, partial(Paxos, location))


_SHARED: dict[str, Callable[[str], tuple[Log, Members]]] = {
    "postgresql": _postgresql,
    "postgres": _postgresql,
    "paxos": _paxos,
    "etcd": _etcd,
    "etcds": _etcd,
    "zookeeper": _zookeeper,
    "zookeepers": _zookeeper,
    "consul": _consul,
    "consuls": _consul,
}
"""Factories of the logs that several machines can share, by URL scheme."""


def _path(rest: str) -> str:
    url = f"sqlite:{rest}"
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
        raise ConfigurationError(f"the log's URL {url} has an empty path: {_KINDS}")
    if path.endswith("/"):
        raise ConfigurationError(f"the log's URL {url} names a directory: add a file's name to it")
    return path
