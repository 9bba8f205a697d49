"""Generated programs store what the manual promises, and the generator finds known faults."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.marks import long
from tests.support.tools import ROOT

from . import syntax
from .campaign import Campaign, plan_jobs, plan_replay
from .configuration import BLOCK, ROTATION, STOCK_DB, Configuration, configure
from .connection_sagas import uses_saga_outbox
from .effects import Disagreement
from .grammar import generate
from .grounds import Ground
from .known_faults import (
    FAULTS,
    MAX_PROGRAMS,
    REPAIRED_IN,
    abort_after_any_savepoint,
    accept_any_outbox,
    forget_sent_records,
    has_connection_send,
    has_lock,
    has_savepoint_and_two_databases,
    has_savepoint_around_event,
    has_savepoint_around_saga,
    has_savepoint_around_service,
    ignore_alias_of_signal,
    keep_locks,
    release_locks_early,
    reuse_session_connection,
    send_through_reader,
    skip_before_commit_callbacks,
    skip_joined_saga_rows,
    skip_joined_sends,
)
from .printer import print_program
from .servers import Servers
from .syntax import CONNECTION, STOCK, Route

SAMPLE_SIZE = 25
"""The number of seeds from each block of the sample."""
SAMPLE_BLOCKS = (0, 1, 3, 5, 6, 8, 11, 21, 42)
MYSQL_BLOCKS = (16, 30)
PLANTED_SEEDS = range(600, 608)
PLANTED_LOCK_SEEDS = range(600, 700)
LONG_PROGRAMS = 20_000
LONG_BATCH = 400

WRITES_ON_BOTH = (syntax.Write(6, CONNECTION, "a"), syntax.Write(7, CONNECTION, "b"))
HARMLESS_WORK = {
    "read elsewhere": syntax.Read(5, CONNECTION, "b"),
    "read-only call": syntax.CallService(5, STOCK, body=(syntax.Read(6, CONNECTION, STOCK_DB),)),
    "all rolled back": syntax.Savepoint(5, CONNECTION, "b", (*WRITES_ON_BOTH, syntax.Raise(8))),
}
"""Statements that leave nothing behind when a savepoint on `a` around them is rolled back."""


@pytest.fixture(scope="module")
def servers(kafka_brokers):
    with Servers(kafka_brokers.start) as running:
        yield running


@pytest.fixture(scope="module")
def shared_campaign(servers):
    with Campaign(servers) as running:
        yield running


@pytest.fixture
def campaign(shared_campaign):
    shared_campaign.clear()
    return shared_campaign


def describe_block(block):
    configuration = configure(block * BLOCK)
    return f"{configuration.stack}-{configuration.auto_enlist}-{configuration.layout}"


def sample(block):
    return range(block * BLOCK, block * BLOCK + SAMPLE_SIZE)


def check(campaign, seeds):
    report = campaign.run(plan_jobs(seeds))
    assert not report.findings, "\n".join(finding.source for finding in report.findings)
    assert report.programs == len(seeds)
    # The model accepts any refusal, so it would also accept a product that commits nothing.
    assert report.counts["commits"] > report.counts["transactions"] / 4
    assert report.counts["rows stored"] > len(seeds) / 2
    configuration = configure(seeds.start)
    if configuration.has_engine or configuration.is_django:
        assert report.counts["plain records stored"] > 0
    if len(seeds) >= LONG_BATCH:
        assert report.counts["joined sagas stored"] > 0
        assert report.counts["joined events stored"] > 0


@pytest.mark.parametrize("block", SAMPLE_BLOCKS + MYSQL_BLOCKS, ids=describe_block)
def test_sample_agrees_with_the_model(campaign, block):
    check(campaign, sample(block))


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, LONG_PROGRAMS, LONG_BATCH))
def test_programs_agree_with_the_model(campaign, first):
    check(campaign, range(first, first + LONG_BATCH))


def test_sample_has_every_stack_and_statement():
    seeds = [seed for block in SAMPLE_BLOCKS for seed in sample(block)]
    programs = [generate(seed, configure(seed)) for seed in seeds]
    assert {each.configuration.stack for each in programs} == {stack for stack, _ in ROTATION}
    kinds = {type(node) for program in programs for node in syntax.walk(program)}
    classes = [*syntax.Node.__subclasses__(), *syntax.Access.__subclasses__()]
    assert kinds == set(classes) - {syntax.Access}


def test_locks_and_spanning_savepoints_occur_in_many_programs():
    programs = [generate(seed, configure(seed)) for seed in range(0, LONG_PROGRAMS, 50)]
    for has_feature in (
        has_lock,
        has_savepoint_and_two_databases,
        has_savepoint_around_event,
        has_savepoint_around_saga,
        has_savepoint_around_service,
    ):
        assert sum(map(has_feature, programs)) > len(programs) / 100, has_feature.__name__


@pytest.mark.long
def test_each_ground_matches_a_refusal(campaign):
    """A ground whose message has changed would accept every refusal."""
    for job in plan_jobs(range(MAX_PROGRAMS)):
        counts = campaign.run([job]).counts
        missing = [ground for ground in Ground if not counts[f"refusals for: {ground}"]]
        if not missing:
            return
    pytest.fail(f"no refusal matches {missing}")


def test_deep_program_compiles():
    body = (syntax.Write(0, syntax.SESSION, "a"),)
    for number in range(1, 16):
        body = (syntax.Savepoint(number, syntax.SESSION, "a", body),)
    compile(print_program(syntax.Program(configure(0), body), traced=True), "program", "exec")


def test_lost_flush_is_found_and_shrunk(campaign):
    jobs = plan_jobs(PLANTED_SEEDS, planted_bug=skip_before_commit_callbacks)
    findings = campaign.run(jobs).findings
    lost = [each for each in findings if each.disagreement.kind == "missing row"]
    assert min(len(list(syntax.walk(each.program))) for each in lost) <= 3


@pytest.mark.parametrize(
    ("bug", "seeds", "kind"),
    [
        (reuse_session_connection, range(20), "extra plain record"),
        (skip_joined_sends, range(100, 200), "missing joined record"),
    ],
)
def test_fault_of_a_connection_send_is_found(campaign, bug, seeds, kind):
    is_wanted = Disagreement(kind).covers  # the same bug may show first in a saga
    jobs = plan_jobs(seeds, planted_bug=bug, selects=has_connection_send, is_wanted=is_wanted)
    assert kind in {each.disagreement.kind for each in campaign.run(jobs).findings}


@pytest.mark.parametrize(
    ("bug", "seeds", "kinds"),
    [
        (reuse_session_connection, range(20), {"extra plain saga"}),
        (skip_joined_saga_rows, range(600, 640), {"missing joined saga", "missing joined event"}),
    ],
)
def test_fault_of_the_saga_outbox_is_found(campaign, bug, seeds, kinds):
    jobs = plan_jobs(seeds, planted_bug=bug, selects=uses_saga_outbox)
    assert kinds <= {each.disagreement.kind for each in campaign.run(jobs).findings}


def test_record_discarded_in_silence_is_found(campaign):
    jobs = plan_jobs(range(100), planted_bug=forget_sent_records, selects=has_connection_send)
    kinds = {each.disagreement.kind for each in campaign.run(jobs).findings}
    assert "a session discarded a record in silence" in kinds


@pytest.mark.parametrize(
    ("route", "stack", "bug"),
    [
        (Route.TWO_BINDS, "sqlalchemy-asyncpg", forget_sent_records),
        (Route.USING, "django", ignore_alias_of_signal),
        long(Route.OTHER_DATABASE, "psycopg", accept_any_outbox),
        long(Route.TENANT, "django", accept_any_outbox),
    ],
)
def test_acceptance_of_a_wrong_route_is_found(campaign, route, stack, bug):
    body = (syntax.RoutedSend(1, route.value),)
    program = syntax.Program(Configuration(stack, "mixed"), body)
    assert not campaign.run(plan_replay(program)).findings
    (finding,) = campaign.run(plan_replay(program, planted_bug=bug)).findings
    assert finding.disagreement.kind in (f"accepted {route}", "missing routed record")


@pytest.mark.long
def test_record_sent_through_a_reader_is_found(campaign):
    """The session commits its two binds in any order, so one order among many shows the bug."""
    sends = [syntax.RoutedSend(2 * n, Route.SPLIT.value, "late-bad") for n in range(40)]
    body = tuple(syntax.Catch(each.number + 1, (each,)) for each in sends)
    program = syntax.Program(Configuration("sqlalchemy-psycopg2", "one"), body)
    assert not campaign.run(plan_replay(program)).findings
    (finding,) = campaign.run(plan_replay(program, planted_bug=send_through_reader)).findings
    assert finding.disagreement.kind == "extra routed record"


def test_every_route_occurs():
    programs = (generate(seed, configure(seed)) for seed in range(0, LONG_PROGRAMS, 20))
    nodes = (node for program in programs for node in syntax.walk(program))
    found = {(each.route, each.is_saga) for each in nodes if isinstance(each, syntax.RoutedSend)}
    assert found == {(route, is_saga) for route in Route for is_saga in (False, True)}


@pytest.mark.long
def test_early_release_of_a_lock_is_found(campaign):
    jobs = plan_jobs(PLANTED_LOCK_SEEDS, planted_bug=release_locks_early, selects=has_lock)
    kinds = {each.disagreement.kind for each in campaign.run(jobs).findings}
    assert "a lock's next holder missed a commit" in kinds


@pytest.mark.long
@pytest.mark.parametrize("holder", [syntax.Lock(1), syntax.Call(1, has_lock=True)], ids=repr)
def test_lock_that_is_not_released_is_found(campaign, holder):
    jobs = plan_replay(syntax.Program(configure(0), (holder,)), planted_bug=keep_locks)
    assert [each.disagreement.kind for each in campaign.run(jobs).findings] == ["leak of a lock"]


@pytest.mark.long
@pytest.mark.parametrize("name", HARMLESS_WORK)
def test_needless_abort_after_a_savepoint_is_found(campaign, name):
    savepoint = syntax.Savepoint(3, CONNECTION, "a", (HARMLESS_WORK[name], syntax.Raise(4)))
    call = syntax.Call(1, body=(syntax.Catch(2, (savepoint,)),))
    program = syntax.Program(Configuration("psycopg", "two"), (call,))
    assert not campaign.run(plan_replay(program)).findings
    (finding,) = campaign.run(plan_replay(program, planted_bug=abort_after_any_savepoint)).findings
    assert finding.disagreement.kind == "needless refusal: savepoint"


def search(servers, fault):
    """Yield the findings that shrink to a fault's disagreement."""
    options = {"is_wanted": fault.may_explain, "selects": fault.may_show_in}
    with Campaign(servers, release=fault.release) as faulty:
        for job in plan_jobs(range(MAX_PROGRAMS), fault.release, **options):
            if any(fault.may_show_in(generate(seed, job.configuration)) for seed in job.seeds):
                faulty.clear()
                findings = faulty.run([job]).findings
                yield from (each for each in findings if fault.explains(each.disagreement))


@pytest.mark.long
@pytest.mark.parametrize("name", FAULTS)
def test_fault_of_a_release_is_found(servers, name):
    fault = FAULTS[name]
    with (
        Campaign(servers, release=REPAIRED_IN[fault.release]) as repaired,
        closing(search(servers, fault)) as findings,
    ):
        for finding in findings:
            repaired.clear()
            if not repaired.run(plan_replay(finding.program, is_wanted=fault.may_explain)).findings:
                print(f"{name}: found after {finding.seed + 1} programs\n{finding.source}")
                return
    pytest.fail(f"not found in {MAX_PROGRAMS} programs")


@pytest.mark.long
def test_written_file_fails_only_while_the_fault_is_present(campaign, tmp_path):
    jobs = plan_jobs(PLANTED_SEEDS, planted_bug=skip_before_commit_callbacks)
    path = tmp_path / "finding.py"
    source = campaign.run(jobs).findings[0].source
    path.write_text(source, encoding="utf-8")
    assert run_file(path) == 0
    planted = "from tests.integration.programs.known_faults import skip_before_commit_callbacks"
    path.write_text(
        source.replace(
            "raise SystemExit(replay(PROGRAM))", f"{planted} as bug\n    exit(replay(PROGRAM, bug))"
        ),
        encoding="utf-8",
    )
    assert run_file(path) == 1


def run_file(path):
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    result = subprocess.run([sys.executable, path], env=environment, capture_output=True, text=True)
    assert "Stored" in result.stdout, result.stderr
    return result.returncode
