"""Describe members that are empty, stale or foreign, for the log and for `syncpoint check`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import psycopg

from ...errors import ConfigurationError
from .acceptor import Acceptor
from .proposer import Proposer

_MISSING_TABLES = (psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName)
_CREATE = "run `syncpoint log create` to let the databases in the log's URL be its members"


class MemberProblem(NamedTuple):
    """A problem of one database of the log, and what the operator should do."""

    message: str
    fix: str


def member_problems(proposer: Proposer, databases: Sequence[Acceptor]) -> dict[int, MemberProblem]:
    """Return the problems in the states that the proposer read last, by index in the URL."""
    problems = {}
    for index, database in enumerate(databases):
        name, failure, state = database.url, database.failure, proposer.states.get(index)
        if failure is not None and isinstance(failure.__cause__, _MISSING_TABLES):
            message = f"{name} is empty: it has no tables of the decision log, and does not vote"
            problems[index] = MemberProblem(message, _CREATE)
        elif isinstance(failure, ConfigurationError):
            fix = "if the database was lost, create it and run `syncpoint log create`"
            problems[index] = MemberProblem(f"a database of the log does not vote: {failure}", fix)
        elif state and proposer.view and state.id not in proposer.view.members:
            message = f"{name} is not a member of this log, and does not vote"
            problems[index] = MemberProblem(message, _CREATE)
        elif index in proposer.stale:
            message = f"{name} was replaced by an older copy, and had lost part of the decision log"
            fix = "no action is needed: it votes again once the log has been copied to it"
            problems[index] = MemberProblem(message, fix)
    return problems
