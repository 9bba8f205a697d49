"""The adapter's exceptions, and the classification of the drivers' errors."""

from __future__ import annotations

from syncpoint.adapter import TransactionError

CONNECTION_LOST = (1053, 1927, 4031, *range(2000, 3000))  # shutdown, killed, idle, client errors


class DatabaseUnavailable(TransactionError):
    """The MySQL or MariaDB server is unreachable or cannot respond yet; retry the call."""


class ReadOnlyServer(DatabaseUnavailable):
    """The server is read-only, as a primary is once a switchover has demoted it."""

    is_demoted = True

    def __init__(self, name: str) -> None:
        super().__init__(
            f"participant {name!r} is on a read-only server. Fix: retry after the switchover, or "
            "name the primary in the url"
        )


class ServerError(TransactionError):
    """The server rejected one of the adapter's statements with the error number `code`."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


def get_error_code(error: BaseException) -> int:
    """Return the error number, which every driver puts first, or 0 for other exceptions."""
    return error.args[0] if error.args and isinstance(error.args[0], int) else 0


def is_read_only_error(error: BaseException) -> bool:
    """Return True if the server refused a write. Error 1290 also reports other options."""
    code = get_error_code(error)
    return code == 1836 or (code == 1290 and "read-only" in str(error))


def is_connection_lost(error: BaseException) -> bool:
    """Return True unless the error is a response after which the session continues."""
    code = get_error_code(error)
    return code < 1000 or code in CONNECTION_LOST
