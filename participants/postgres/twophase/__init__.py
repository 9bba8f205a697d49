"""The two-phase commit protocol on PostgreSQL: branches, votes and completion.

It relies on this server behavior:

- Only the command tag `PREPARE TRANSACTION` is a yes vote. In a failed transaction, or outside one,
  the tag is `ROLLBACK`. The session is idle afterwards.
- A gid has at most 199 bytes and is unique in the whole server. Only its owner or a superuser can
  complete a branch, in its own database and in autocommit mode. Recovery therefore lists only the
  branches of this log in this database, on a primary.
- No server setting ends an orphaned prepared branch; the recovery sweep does. An unprepared one is
  ended soon after its deadline; see `sql.time_limits`.
- A PREPARE that is interrupted before its response is in doubt and may still take effect, so its
  connection is not reused.
- Promoting an asynchronous standby can lose an acknowledged PREPARE, or make a committed branch
  prepared again.
- After a crash or restore, the server can assign an xid again.
- Writes through foreign tables, and by a cursor WITH HOLD, get no xid before the commit. Neither
  does NOTIFY. A serializable reader must be prepared too.
"""
