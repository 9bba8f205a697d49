"""States of a log, each with the operations that contend for the same keys in it."""

from __future__ import annotations

from typing import NamedTuple


class Scenario(NamedTuple):
    """The operations that lead to a state, and those of which every ordered pair overlaps there."""

    setup: tuple[str, ...]
    operations: tuple[str, ...]

    def without_colocated_writes(self):
        """Return the part that logs other than PostgreSQL have."""
        return self._replace(operations=tuple(name for name in self.operations if " " not in name))


def _scenario(setup, operations):
    return Scenario(*(tuple(filter(None, names.split(", "))) for names in (setup, operations)))


SCENARIOS = {
    "decision": _scenario(
        "lock",
        "abort, abort_in_batch, commit, commit_key, commit_step, commit_saga, commit_lock, "
        "delegate, delegate_key, colocated commit, colocated commit_key, staged commit, "
        "staged commit_lock, raise_horizon, freeze",
    ),
    "key": _scenario(
        "",
        "commit_key, rival_key, colocated rival_key, staged rival_key, attempt, rival_attempt, "
        "attempt_in_batch, rival_attempt_in_batch",
    ),
    "retry": _scenario(
        "attempt",
        "commit_key, colocated commit_key, next_attempt, rival_next_attempt, next_attempt_in_batch",
    ),
    "lock": _scenario(
        "lock", "commit_lock, staged commit_lock, take_over_lock, rival_take_over_lock"
    ),
    "delegated": _scenario(
        "delegate_key",
        "answer_commit, answer_abort, abort, finish_first, finish, rival_key, attempt, rival_start",
    ),
    "unfinished": _scenario(
        "commit_key",
        "finish_first, finish_second, finish, abort, commit_key, colocated commit, staged commit, "
        "staged other_key, freeze",
    ),
    "below horizon": _scenario(
        "commit_key, raise_horizon",
        "finish_first, finish, purge_records, purge_keys, abort",
    ),
    "finished": _scenario(
        "attempt, commit_key, finish, raise_horizon",
        "purge_records, purge_keys, abort, commit_key, rival_key, next_attempt",
    ),
    "expired attempt": _scenario(
        "attempt, lock, raise_horizon",
        "purge_keys, next_attempt, next_attempt_in_batch, take_over_lock",
    ),
    "saga start": _scenario(
        "",
        "start, rival_start, commit_saga, colocated commit_saga, staged commit_saga, delegate_key",
    ),
    "running saga": _scenario(
        "start",
        "append, append_next, end, set_due_time, set_later_due_time, abort, "
        "colocated commit_entry, staged commit_entry",
    ),
    "waiting saga": _scenario(
        "start, set_due_time", "claim, append, end, set_later_due_time, reconcile"
    ),
    "ended saga": _scenario(
        "start, end",
        "purge_saga, purge_saga_but_keep_id, rival_start, append, commit_step, "
        "colocated commit_entry, staged commit_entry",
    ),
    "purged saga": _scenario(
        "start, end, purge_saga_but_keep_id", "purge_id, rival_start, colocated commit_saga"
    ),
    "metadata": _scenario("", "exchange, set_metadata, decide_as_operator, register, report"),
    "participant": _scenario("register", "sweep, sweep_later, register"),
}

POSTGRESQL_SCENARIOS = {
    **SCENARIOS,
    "member": _scenario("send_heartbeat", "send_heartbeat, leave"),
}
"""Only PostgreSQL has a separate write path for the keys of members."""
