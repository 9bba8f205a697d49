"""Lower the horizon of an SQLite log to the present; see `coordinator.log.lowered_horizon`."""

from __future__ import annotations

import os
import time
from contextlib import closing
from pathlib import Path

import apsw

from ...model import id_floor
from ..codec import pack_transaction
from ..lowered_horizon import METADATA_NAME
from . import file
from .file_copy import hold_file_lock, read_summary, translate_write_errors


def lower_horizon(path: Path) -> bool:
    """Set the horizon to now if it or a record lies in the future; return False otherwise.

    Raises `ConfigurationError` if the file is not a decision log, or another process has it open.
    """
    if not path.exists():
        raise file.unusable_log_error(path, "it does not exist", "correct the log's URL")
    with (
        hold_file_lock(path) as lock,
        translate_write_errors(str(path)),
        closing(apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)) as connection,
    ):
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        try:
            connection.execute("PRAGMA synchronous = FULL; BEGIN EXCLUSIVE")
        except apsw.BusyError as error:
            fix = "end all processes that use it, and try again"
            raise file.unusable_log_error(path, "another process has it open", fix) from error
        ahead_ms = read_summary(connection, path).newest_ms
        present_ms = time.time_ns() // 1_000_000 + 1
        if ahead_ms < present_ms:
            return False
        identity, present = file.read_identity(connection, path), id_floor(present_ms)
        former_ms = max(ahead_ms, identity.former_horizon_ms) + 1
        values = pack_transaction(present), present_ms
        connection.execute("UPDATE log SET horizon = ?, created_ms = ?", values)
        connection.execute(
            "UPDATE resource SET clear = ?1, swept_ms = ?2 WHERE swept_ms > ?2", values
        )
        connection.execute(
            "INSERT OR REPLACE INTO past VALUES (?, ?)", (METADATA_NAME, str(former_ms))
        )
        # Write the note before the commit, or a crash in between would make the file look stale.
        lock.write_note(file.format_note(identity.id, present))
        connection.execute("COMMIT")
    return True
