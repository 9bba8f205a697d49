"""SQL for the sentinels that prove from which backup a database was restored.

`syncpoint backup` creates a sentinel in each database (a *part* of the backup) just before it takes
the snapshot or restore point, and then deletes it. `syncpoint log restored` checks that each
restored part has its sentinel. It then *cancels* the sentinel, so that it can recognize a later
restore of the same backup.

A sentinel is a large object, which needs no table and no grant. Its OID lies in a fixed range, so
it is found without reading an application's other objects. It contains its text.

Its comment repeats the text, for roles that `pg_restore --no-acl` has left unable to read it. A
sentinel in a backup of release 0.4.0 has only the comment, and an ordinary OID.
"""

from __future__ import annotations

from .quoting import hex_bytea

_PREFIX = "syncpoint backup "
_FIRST_OID = 0xFFF0_0000
_OID_COUNT = 0x1_0000
_IN_RANGE = f"BETWEEN {_FIRST_OID}::oid AND {_FIRST_OID + _OID_COUNT - 1}::oid"

MAY_HAVE_SENTINEL = f"EXISTS (SELECT FROM pg_largeobject_metadata WHERE oid {_IN_RANGE})"
"""A condition that needs neither a sentinel's comment nor the right to read it."""

_SENTINELS = f"""(
WITH by_content AS MATERIALIZED (
    SELECT oid, xmin AS version, lo_get(oid, 0, 4096) AS text FROM pg_largeobject_metadata
    WHERE oid {_IN_RANGE} AND EXISTS (
        SELECT FROM aclexplode(coalesce(lomacl, acldefault('L', lomowner)))
        WHERE privilege_type = 'SELECT' AND (grantee = 0 OR pg_has_role(grantee, 'USAGE')))
), by_comment AS (
    SELECT objoid AS oid, xmin AS version, convert_to(description, 'UTF8') AS text
    FROM pg_description
    WHERE classoid = 'pg_largeobject'::regclass AND description LIKE '{_PREFIX}%'
)
SELECT oid, coalesce(by_comment.version, by_content.version) AS version,
       coalesce(by_content.text, by_comment.text) AS text
FROM by_content FULL JOIN by_comment USING (oid)
) AS sentinel"""

_CANCELLATION = "'syncpoint restored ' || sentinel.oid || ' ' || sentinel.version"
# Without the grant, a dump by another role would fail on the object.
_PUBLISH = "'COMMENT ON LARGE OBJECT %1$s IS %2$L; GRANT SELECT ON LARGE OBJECT %1$s TO PUBLIC'"
_BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED, READ WRITE; SET LOCAL synchronous_commit = off"


def sentinel_text(backup: str, part: str) -> str:
    """Return the text of the sentinel in one part of a backup."""
    return f"{_PREFIX}{backup} {part}"


def create_sql(backup: str, part: str) -> str:
    """Return a transaction that creates a sentinel, and returns no rows."""
    text = hex_bytea(sentinel_text(backup, part).encode())
    return f"""{_BEGIN};
DO $$ DECLARE
    candidate oid;
BEGIN
    FOR attempt IN 1..1000 LOOP
        candidate := {_FIRST_OID} + floor(random() * {_OID_COUNT})::bigint;
        EXIT WHEN NOT EXISTS (SELECT FROM pg_largeobject_metadata WHERE oid = candidate);
    END LOOP;
    PERFORM lo_from_bytea(candidate, {text});
    EXECUTE format({_PUBLISH}, candidate, convert_from({text}, 'UTF8'));
END $$; COMMIT"""


def delete_sql(id_prefix: str) -> str:
    """Return a transaction that deletes the sentinels of the backups whose ids have this prefix."""
    is_own = f"position({hex_bytea((_PREFIX + id_prefix).encode())} IN text) = 1"
    return f"{_BEGIN}; SELECT lo_unlink(oid) FROM {_SENTINELS} WHERE {is_own}; COMMIT"


def find_sql(backup: str, part: str) -> str:
    """Return a query for the OIDs of a part's sentinels that have not been cancelled."""
    return f"""
SELECT oid FROM {_SENTINELS} WHERE text = {hex_bytea(sentinel_text(backup, part).encode())}
AND NOT EXISTS (SELECT FROM pg_description WHERE description = {_CANCELLATION})"""


def cancel_sql(oid: object) -> str:
    """Return a statement that deletes a restored sentinel.

    Only its owner can do that. Any other role cancels this one copy of it with a second object.
    """
    return f"""
DO $$ BEGIN PERFORM lo_unlink({oid});
EXCEPTION WHEN insufficient_privilege THEN
    EXECUTE (SELECT format({_PUBLISH}, lo_create(0), {_CANCELLATION})
             FROM {_SENTINELS} WHERE oid = {oid});
END $$"""
