"""Classification of etcd's errors.

Many causes share a gRPC status code, so errors are classified by their message, as etcd's own
clients do. The messages are from `api/v3rpc/rpctypes/error.go` in etcd's repository. Unknown errors
are retried.
"""

from __future__ import annotations

from enum import Enum, auto

from ...errors import ConfigurationError, LogFull, LogUnavailable
from .url import EtcdURL


class EtcdErrorKind(Enum):
    """The category of an etcd error, which determines how the client reacts."""

    TRANSIENT = auto()
    """Retry on another member, or on this one later."""
    INVALID_TOKEN = auto()
    """Authenticate again."""
    AUTH_DISABLED = auto()
    """Continue without a token."""
    NO_SPACE = auto()
    """The quota is exhausted, and an operator must free space."""
    PERMISSION_DENIED = auto()
    """The user lacks a permission."""
    MISCONFIGURED = auto()
    """An operator must fix the configuration."""
    REVISION_UNAVAILABLE = auto()
    """The revision is compacted or in the future, so there is nothing to compact."""


class RevisionUnavailable(Exception):
    """The requested revision has been compacted, or does not exist yet."""


class EtcdError(Exception):
    """An error response from one member, with etcd's message.

    The request may have been applied nevertheless.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        known = (entry for fragment, entry in _KNOWN_ERRORS.items() if fragment in message)
        self.kind, self._advice = next(known, (EtcdErrorKind.TRANSIENT, ""))

    def to_store_error(self, endpoint: str, url: EtcdURL) -> Exception:
        """Return the exception that the client raises to its caller for this error."""
        error_kind = self.kind
        if error_kind is EtcdErrorKind.TRANSIENT or (
            error_kind is EtcdErrorKind.INVALID_TOKEN and url.user
        ):
            return LogUnavailable(str(self))
        if error_kind is EtcdErrorKind.REVISION_UNAVAILABLE:
            return RevisionUnavailable(str(self))
        error_type = LogFull if error_kind is EtcdErrorKind.NO_SPACE else ConfigurationError
        advice = self._advice.format(prefix=url.prefix)
        return error_type(f"etcd at {endpoint} refused: {self}: {advice}")


_SIZE_ADVICE = (
    "raise --max-request-bytes of etcd, which is 1.5 MB by default, or store smaller values"
)
_KNOWN_ERRORS = {
    "required revision has been compacted": (EtcdErrorKind.REVISION_UNAVAILABLE, ""),
    "required revision is a future revision": (EtcdErrorKind.REVISION_UNAVAILABLE, ""),
    "invalid auth token": (EtcdErrorKind.INVALID_TOKEN, ""),
    "revision of auth store is old": (EtcdErrorKind.INVALID_TOKEN, ""),
    "authentication is not enabled": (EtcdErrorKind.AUTH_DISABLED, ""),
    "user name is empty": (
        EtcdErrorKind.INVALID_TOKEN,
        "it requires a login: write user:password@ before the endpoints in its URL, or name a "
        "client certificate there whose common name is a user of etcd's",
    ),
    "authentication failed": (
        EtcdErrorKind.MISCONFIGURED,
        "correct user:password@ in its URL; write @ : / in them as %40 %3A %2F",
    ),
    "permission denied": (
        EtcdErrorKind.PERMISSION_DENIED,
        "let a role of this user read and write all keys of the log: etcdctl role grant-permission "
        "ROLE --prefix=true readwrite {prefix}/",
    ),
    "database space exceeded": (
        EtcdErrorKind.NO_SPACE,
        "free space (etcdctl compact, then defrag) or raise --quota-backend-bytes, and then run "
        "etcdctl alarm disarm",
    ),
    "too many operations in txn request": (
        EtcdErrorKind.MISCONFIGURED,
        "a transaction may have at most 128, including nested ones, or the value of --max-txn-ops",
    ),
    "duplicate key given in txn request": (
        EtcdErrorKind.MISCONFIGURED,
        "a transaction may write a key only once",
    ),
    "request is too large": (EtcdErrorKind.MISCONFIGURED, _SIZE_ADVICE),
    "received message larger than max": (EtcdErrorKind.MISCONFIGURED, _SIZE_ADVICE),
}
