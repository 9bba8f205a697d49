"""The comparison detects each kind of difference, and the manual lists the intended ones."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from sqlalchemy.exc import IntegrityError

from tests.integration.differential import sql_scenarios, sqlalchemy_scenarios
from tests.integration.differential.comparison import Difference, Refused, Setup
from tests.integration.differential.databases import AUDIT
from tests.integration.differential.engine_run import ENLIST, EngineRun, run_both
from tests.support.tools import ROOT

SETUP = Setup("psycopg", ENLIST, "two")
SCENARIOS = {s.name: s for s in (*sql_scenarios.SCENARIOS, *sqlalchemy_scenarios.SCENARIOS)}


def wrong_result(run, body, session):
    return [-1 for _ in body(session)]


def wrong_exception(run, body, session):
    try:
        body(session)
    except IntegrityError as error:
        raise Refused from error


def lost_write(run, body, session):
    body(session)
    session.expunge_all()


def early_callback(run, body, session):
    body(session)
    session.dispatch.after_commit(session)  # the listener records only its first call


def missing_callback(run, body, session):
    with patch.object(run, "listen"):
        body(session)


def leaked_connection(run, body, session):
    run.at_exit.callback(run.engine.raw_connection().close)
    return body(session)


def partial_commit(run, body, session):
    run.audit.query(AUDIT)
    return body(session)


PLANTED_BUGS = [
    (wrong_result, "row_counts", "outcomes"),
    (wrong_exception, "constraint_violation", "outcomes"),
    (lost_write, "pending_object_without_statement", "stored"),
    (early_callback, "after_commit_listener_with_explicit_commit", "events"),
    (missing_callback, "after_commit_listener_with_explicit_commit", "events"),
    (partial_commit, "exception_rolls_back", "leaks"),
    (leaked_connection, "only_reads", "leaks"),
]


def test_comparison_detects_planted_bugs(databases) -> None:
    both = databases("postgresql")
    for bug, name, field in PLANTED_BUGS:

        class Faulty(EngineRun):
            def _call_global(self, body, target, bug=bug):
                return super()._call_global(lambda session: bug(self, body, session), target)

        found = run_both([SCENARIOS[name]], SETUP, both, Faulty)
        assert [each.partition("\n")[0] for each in found] == [f"{SETUP} {name}: {field}"]


def test_comparison_requires_exact_declarations(databases) -> None:
    both, scenario = databases("postgresql"), SCENARIOS["commit_then_exception"]
    incomplete = replace(scenario, instead={"stored": ""})
    (found,) = run_both([incomplete], SETUP, both)
    assert "expected ['committed [bolt=9]']\n  but got  ['committed']" in found
    with pytest.raises(AssertionError, match="does not differ"):
        run_both([replace(scenario, instead={"stored": "bolt=9"})], SETUP, both)


def test_manual_lists_exactly_the_declared_differences() -> None:
    page = (ROOT / "docs/reference/transactions.md").read_text("utf-8")
    section = page.split("## Differences from a plain transaction\n")[1].split("\n## ")[0]
    _, *rows = re.findall(r"^\| (.*?) \|", section, re.MULTILINE)
    assert rows == [each.value for each in Difference]
    sources = "".join(p.read_text("utf-8") for p in Path(__file__).parent.glob("*_scenarios.py"))
    assert set(re.findall(r"Difference\.(\w+)", sources)) == {each.name for each in Difference}
