"""Bugs in the SQL of the PostgreSQL store: a write path loses a lock, or upserts a new key."""

from __future__ import annotations

from syncpoint.coordinator.stores.postgresql import session, sql
from syncpoint.coordinator.stores.postgresql.sql import StoreSQL


def remove_locks(monkeypatch, path, kind):
    """Make one method of `StoreSQL` omit its "shared" or "exclusive" locks, or the "global" one."""
    build = getattr(StoreSQL, path)

    def build_without_locks(self, *arguments, **options):
        def plan_locks(shared, exclusive, *, all_keys=False):
            return StoreSQL._plan_locks(
                self,
                () if kind == "shared" else shared,
                () if kind == "exclusive" else exclusive,
                all_keys=all_keys and kind != "global",
            )

        with monkeypatch.context() as patch:
            patch.setattr(self, "_plan_locks", plan_locks)
            return build(self, *arguments, **options)

    monkeypatch.setattr(StoreSQL, path, build_without_locks)


def upsert(monkeypatch, path):
    """Make one write path overwrite a key that it has just found absent.

    `put_if_absent` and `write` do not look first. An upsert there fails the conformance suite,
    without any overlap.
    """
    build = getattr(StoreSQL, path)
    edit = _UPSERTS[path]
    monkeypatch.setattr(session, "MAX_PREPARED", 0)  # a prepared statement has no text to edit
    monkeypatch.setattr(StoreSQL, path, lambda *arguments: edit(build(*arguments)))


_UPSERTS = {
    "insert_all": lambda text: text.replace("), put AS", f" {sql._OR_UPDATE}), put AS"),
    "apply_changes": lambda text: text.replace("bigint[]); ", f"bigint[]) {sql._OR_UPDATE}; "),
    "insert": lambda text: f"{text} {sql._OR_UPDATE}",
}
