"""Planted bugs in the evidence of the failover torture: each check must find its own."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.faults.torture.failover.checker import CHECKS, check
from tests.faults.torture.failover.model import DATABASES, Effect, Evidence, Response
from tests.faults.torture.failover.relays import check_records


def in_both(operation, kind, step="", **fields):
    return [Effect(name, 0, operation, kind, step, 2, **fields) for name in DATABASES]


def in_ledger(saga, step):
    return Effect("ledger", 0, saga, "saga", step)


CORRECT = Evidence(
    responses=(
        Response("moved", "transfer", "committed"),
        Response("undecided", "transfer", "unknown"),
        Response("refused", "transfer", "aborted"),
        Response("alone", "single", "committed"),
        Response("paid", "payment", "committed", "key:1"),
        Response("repeated", "payment", "repeat", "key:1"),
        Response("ordered", "saga", "committed"),
        Response("declined", "saga", "aborted"),
        Response("no view", "snapshot", "aborted"),
        Response("report", "snapshot", "committed", totals=((2, 71), (2, 71))),
    ),
    has_readers=True,
    effects=(
        *in_both("moved", "transfer"),
        *in_both("undecided", "transfer", transaction="17"),
        Effect("ledger", 0, "alone", "single"),
        *in_both("paid", "payment", name="key:1"),
        Effect("ledger", 3, "second", "fenced", name="lock:0", token=8),
        Effect("ledger", 1, "first", "fenced", name="lock:0", token=5),
        Effect("ledger", 4, "other lock", "fenced", name="lock:1", token=2),
        in_ledger("ordered", "reserve"),
        *in_both("ordered", "saga", "invoice"),
        *in_both("ordered", "saga", "pay"),
        in_ledger("declined", "reserve"),
        *in_both("declined", "saga", "invoice"),
        *in_both("declined", "saga", "credit"),
        in_ledger("declined", "release"),
    ),
)


def without(operation, step="", databases=DATABASES):
    removed = {(operation, step, database) for database in databases}
    kept = (e for e in CORRECT.effects if (e.operation, e.step, e.database) not in removed)
    return replace(CORRECT, effects=tuple(kept))


def with_effects(*effects):
    return replace(CORRECT, effects=(*CORRECT.effects, *effects))


def with_response(*fields, **more):
    return replace(CORRECT, responses=(*CORRECT.responses, Response(*fields, **more)))


def with_totals(*totals):
    return with_response("x", "snapshot", "committed", totals=totals)


def late_write(token):
    return with_effects(Effect("ledger", 9, "late", "fenced", name="lock:0", token=token))


BUGS = {
    "split transfer": ("atomicity", without("undecided", databases=["ledger"])),
    "split saga step": ("atomicity", without("ordered", "invoice", ["accounts"])),
    "lost one-phase commit": ("acknowledgement", without("alone")),
    "lost transfer": ("acknowledgement", without("moved")),
    "abort took effect": ("acknowledgement", with_effects(*in_both("refused", "transfer"))),
    "undocumented exception": ("acknowledgement", with_response("x", "single", "unexpected")),
    "key paid twice": ("idempotency", with_effects(*in_both("again", "payment", name="key:1"))),
    "used key never paid": ("idempotency", with_response("x", "payment", "repeat", "key:2")),
    "former holder wrote": ("fencing", late_write(7)),
    "token issued twice": ("fencing", late_write(8)),
    "step ran twice": ("saga effects", with_effects(in_ledger("ordered", "reserve"))),
    "compensated after pivot": ("saga effects", with_effects(in_ledger("ordered", "release"))),
    "step lost": ("saga effects", without("ordered", "reserve")),
    "compensation without step": ("saga effects", without("declined", "invoice")),
    "half a transfer is visible": ("snapshots", with_totals((2, 71), (1, 30))),
    "halves of two transfers are visible": ("snapshots", with_totals((1, 41), (1, 30))),
    "no snapshot succeeded": ("snapshots", replace(CORRECT, responses=CORRECT.responses[:-1])),
    "process needs restart": ("resumption", replace(CORRECT, stalls=("client did not resume",))),
    "branch stays prepared": ("completion", replace(CORRECT, prepared=("sp:17:1",))),
    "saga stops halfway": ("completion", without("declined", "release")),
}


def test_correct_evidence_has_no_violations():
    assert check(CORRECT) == {}


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found_by_its_check_only(bug):
    name, evidence = BUGS[bug]
    assert check(evidence).keys() == {name}


def test_every_check_has_a_planted_bug():
    assert {name for name, _ in BUGS.values()} == CHECKS.keys()


def test_prepared_branch_excuses_only_its_own_transaction():
    half = without("undecided", databases=["ledger"])
    assert check(replace(half, prepared=("sp:17:1",))).keys() == {"completion"}
    assert check(replace(half, prepared=("sp:18:1",))).keys() == {"completion", "atomicity"}


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([1, 2], []),
        ([1, 2, 1], ["orders [1] were published more than once"]),
        ([2], ["orders [1] were not published"]),
        ([1, 2, 3], ["orders [3] were published, but the database lacks them"]),
        ([2, 1], ["the records are out of order"]),
    ],
)
def test_relay_checker_compares_records_with_orders(records, expected):
    assert list(check_records([1, 2], records)) == expected
