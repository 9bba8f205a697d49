"""Consistent backups of all databases and the decision log, and their manifest."""

from __future__ import annotations

from typing import Literal

import msgspec

MANIFEST_VERSION = 1
MANIFEST_NAME = "manifest.json"

MARKERS_SQL = """
SELECT objoid, description FROM pg_description
WHERE classoid = 'pg_largeobject'::regclass AND description LIKE 'syncpoint backup %'
"""
"""Lists the markers in a database. Every role may run it."""


class BackupPart(msgspec.Struct, frozen=True, omit_defaults=True):
    """One database of a backup, or the file of an SQLite log. The field names must not change.

    Attributes:
        name: The name of its first participant, or `decision-log` if it holds only the log.
        participants: The names under which the log knows the database.
        identity: `postgresql:SYSTEM_IDENTIFIER:DATABASE` at the source, or `sqlite`.
        file: The dump or the SQLite copy, relative to the manifest.
        sha256: The digest of that file.
        lsn: The position of the restore point on the database's server.
    """

    name: str
    participants: tuple[str, ...]
    holds_log: bool
    identity: str
    file: str = ""
    sha256: str = ""
    lsn: str = ""


class BackupManifest(msgspec.Struct, frozen=True):
    """The description of a complete backup, stored as JSON. The field names must not change.

    Attributes:
        id: Unique to the backup, and the name of its restore points.
        log: The id of the decision log.
    """

    version: int
    kind: Literal["dump", "restore-point"]
    id: str
    created_ms: int
    log: str
    parts: tuple[BackupPart, ...]


def marker_text(backup: str, part: str) -> str:
    """Return the comment on the large object that proves the origin of a restored database."""
    return f"syncpoint backup {backup} {part}"
