"""The operator who runs a command, as the audit log names them."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ..admin.roles import Role
from ..server.access.tokens import Principal

_principal: ContextVar[Principal | None] = ContextVar("syncpoint_principal", default=None)


@contextmanager
def acting_as(principal: Principal) -> Iterator[None]:
    """Make `principal` the operator for the duration of the block."""
    previous = _principal.set(principal)
    try:
        yield
    finally:
        _principal.reset(previous)


def terminal_principal() -> Principal:
    """Return the owner of the command's token, or else the local user.

    That user counts as an admin, since the user holds the credentials of the log anyway.
    """
    return _principal.get() or Principal(_local_user(), Role.ADMIN, "terminal", command_source())


def operator_name() -> str:
    """Return the name of the command's token, or else the current user as user@host."""
    return terminal_principal().name


def command_source() -> str:
    """Return the source of a command, for the audit log."""
    return f"CLI of {_local_user()}"


def _local_user() -> str:
    try:
        user = getpass.getuser()
    except KeyError, OSError, ImportError:  # in a container, the uid may have no user name
        user = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    return f"{user}@{socket.gethostname()}"
