"""Classification of etcd's errors.

Many causes share a gRPC status code, so errors are classified by their message, as etcd's own
clients do. The messages are from `api/v3rpc/rpctypes/error.go` in etcd's repository. Unknown errors
are retried.
"""

from __future__ import annotations

from enum import Enum, auto

from syncpoint.coordinator.errors import ConfigurationError, LogFull, LogUnavailable
from syncpoint.coordinator.etcd.place import EtcdPlace


class Remedy(Enum):
    """The category of an etcd error, which determines how the client reacts."""

    AGAIN = auto()
    """Retry on another member, or on this one later."""
    TOKEN = auto()
    """Authenticate again."""
    NO_TOKEN = auto()
    """Continue without a token."""
    ROOM = auto()
    """The quota is exhausted, and an operator must free space."""
    RIGHT = auto()
    """The user lacks a permission."""
    PERSON = auto()
    """An operator must fix the configuration."""
    NONE = auto()
    """The revision is compacted or in the future, so there is nothing to compact."""


class DoneBefore(Exception):
    """The requested revision has been compacted, or does not exist yet."""


class EtcdRefusal(Exception):
    """An error response from one member, with etcd's message.

    The request may have been applied nevertheless.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        known = (entry for fragment, entry in _KNOWN.items() if fragment in message)
        self.remedy, self._advice = next(known, (Remedy.AGAIN, ""))

    def as_told(self, endpoint: str, url: EtcdPlace) -> Exception:
        """Return the exception that the client raises to its caller for this error."""
        error_kind = self.remedy
        if error_kind is Remedy.AGAIN or (error_kind is Remedy.TOKEN and url.user):
            return LogUnavailable(str(self))
        if error_kind is Remedy.NONE:
            return DoneBefore(str(self))
        error_type = LogFull if error_kind is Remedy.ROOM else ConfigurationError
        advice = self._advice.format(prefix=url.prefix)
        return error_type(f"etcd at {endpoint} refused: {self}: {advice}")


_SIZE = "raise --max-request-bytes of etcd, which is 1.5 MB by default, or record less at once"
_KNOWN = {
    "required revision has been compacted": (Remedy.NONE, ""),
    "required revision is a future revision": (Remedy.NONE, ""),
    "invalid auth token": (Remedy.TOKEN, ""),
    "revision of auth store is old": (Remedy.TOKEN, ""),
    "authentication is not enabled": (Remedy.NO_TOKEN, ""),
    "user name is empty": (
        Remedy.TOKEN,
        "it requires a login: write user:password@ before the endpoints in its URL, or name a "
        "client certificate there whose common name is a user of etcd's",
    ),
    "authentication failed": (
        Remedy.PERSON,
        "correct user:password@ in its URL; write @ : / in them as %40 %3A %2F",
    ),
    "permission denied": (
        Remedy.RIGHT,
        "let a role of this user read and write all keys of the log: etcdctl role grant-permission "
        "ROLE --prefix=true readwrite {prefix}/",
    ),
    "database space exceeded": (
        Remedy.ROOM,
        "free space (etcdctl compact, then defrag) or raise --quota-backend-bytes, and then run "
        "etcdctl alarm disarm",
    ),
    "too many operations in txn request": (
        Remedy.PERSON,
        "a transaction may have at most 128, including nested ones, or the value of --max-txn-ops",
    ),
    "duplicate key given in txn request": (
        Remedy.PERSON,
        "a transaction may write a key only once",
    ),
    "request is too large": (Remedy.PERSON, _SIZE),
    "received message larger than max": (Remedy.PERSON, _SIZE),
}
