"""A short torture of real processes and servers, with every kind of fault.

The seed determines the faults, but not what the clients are doing when they occur. A failed run
keeps its directory, and prints how to check it and how to run it again.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from syncpoint.coordinator.embedded.mysql import FLAVORS, MARIADB
from tests.faults.torture import cluster_faults, direct_faults
from tests.faults.torture.faults import SLOW_FLUSHES
from tests.faults.torture.model import Options
from tests.faults.torture.nemesis import applicable_faults
from tests.faults.torture.run import TortureReport, check_run, torture

OPTIONS = Options(
    seed=5, seconds=8.0, clients=9, clients_each=3, interval=(0.3, 0.6), longest=1.2, accounts=60
)

# This seed picks each of the four faults once; a broker kill takes as long as all the others.
WITH_A_TOPIC = msgspec.structs.replace(
    OPTIONS, seed=20, seconds=4.0, clients=6, interval=(0.8, 1.2), kafka=True
)
DIRECT = msgspec.structs.replace(
    WITH_A_TOPIC, seconds=40.0, clients=9, interval=(8.0, 10.0), outbox=True, direct=True
)
REPLICATED = msgspec.structs.replace(OPTIONS, seconds=12.0, clients=6, longest=3.0, store="etcd")
TWO_WAY = msgspec.structs.replace(OPTIONS, interval=(2.0, 3.0), longest=0.5, two_way=0.5)
CONTESTED = msgspec.structs.replace(OPTIONS, interval=(2.0, 3.0), longest=3.0, aimed_aborts=0.8)


def run_torture(
    options: Options, kinds: Sequence[str], *, violated: str = "", **min_outcomes: int
) -> tuple[Path, TortureReport, str]:
    """Run the torture with these faults. Return its directory, its report and a failure message.

    The checker must find no violation, or one of the invariant `violated`.
    """
    directory = Path(tempfile.mkdtemp(prefix="syncpoint-torture-"))
    output: list[str] = []
    asyncio.run(torture(options, directory, output.append, kinds=kinds, min_outcomes=min_outcomes))
    report = check_run(directory)
    summary = "\n".join((*output, report.seen, *map(str, report.violations)))
    message = f"{summary}\ncheck it again: python -m tests.faults.torture check {directory}"
    names = {violation.name for violation in report.violations}
    assert violated in names if violated else not names, message
    assert report.faults.keys() == set(kinds), message
    assert Counter(report.outcomes) >= Counter(min_outcomes), message
    return directory, report, message


def test_torture_finds_no_violation() -> None:
    directory, report, message = run_torture(
        OPTIONS, applicable_faults(OPTIONS), committed=30, aborted=10, repeat=1
    )
    # The run must not be vacuous.
    assert report.outcomes["cut off"] + report.outcomes.get("unknown", 0) >= 3, message
    assert report.recovered_by_sweeps + report.recovered_by_command >= 3, message
    assert report.recovered_by_command >= 1, message
    assert report.statuses >= 10, message
    assert report.records >= 30, message
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_with_kafka_finds_no_violation() -> None:
    kinds = ("kill broker", "kill client", "pause client", "kill server")
    directory, report, message = run_torture(WITH_A_TOPIC, kinds, committed=10)
    assert report.sent >= 10, message
    assert report.consumed >= 10 and report.batches >= 1, message
    assert report.reads >= report.consumed, message
    assert report.recovered_by_sweeps + report.recovered_by_command >= 1, message
    shutil.rmtree(directory)


@pytest.mark.long
@pytest.mark.parametrize("store", ["", "postgresql"], ids=["prepared", "stock"])
def test_torture_with_outbox_finds_no_violation(store: str) -> None:
    options = msgspec.structs.replace(WITH_A_TOPIC, clients=9, outbox=True, store=store)
    kinds = ("kill broker", "kill clients together", "pause client", "kill server")
    directory, report, message = run_torture(options, kinds, committed=30, plain_committed=5)
    assert report.sent >= 10, message
    assert report.outcomes["plain_committed"] < report.sent_with_connection < report.sent, message
    assert report.reads == report.sent, message
    shutil.rmtree(directory)


@pytest.mark.long
@pytest.mark.parametrize("store", ["", "postgresql"], ids=["prepared", "stock"])
def test_torture_with_direct_rounds_finds_no_violation(store: str) -> None:
    options = msgspec.structs.replace(DIRECT, store=store)
    kinds = [kind for kind in direct_faults.KINDS if kind != direct_faults.LEADERLESS]
    directory, _, _ = run_torture(options, kinds, committed=30)
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_with_lost_marker_of_direct_round_finds_no_violation() -> None:
    # This seed starts the old relay while that fault lasts.
    options = msgspec.structs.replace(
        DIRECT, seed=4, seconds=25.0, store="postgresql", leaderless=True
    )
    kinds = direct_faults.LEADERLESS, direct_faults.OLD_RELAY
    directory, _, _ = run_torture(options, kinds, committed=30)
    shutil.rmtree(directory)


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "kind", "violated"),
    [
        ("no-fence", "pause in direct round", "once"),
        ("assume-aborted", "kill in direct round", "once"),
        ("assume-committed", "kill in direct round", "I1"),
    ],
)
def test_torture_finds_planted_bug_of_direct_rounds(bug: str, kind: str, violated: str) -> None:
    options = msgspec.structs.replace(DIRECT, direct_bug=bug)
    directory, _, _ = run_torture(options, [kind], violated=violated, committed=30)
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_finds_record_outside_its_plain_transaction() -> None:
    options = msgspec.structs.replace(WITH_A_TOPIC, outbox=True, planted_bug=True)
    directory, report, message = run_torture(
        options, ["pause client"], violated="I1", plain_aborted=15
    )
    assert any("nothing else of it" in each.detail for each in report.violations), message
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_with_replicated_log_finds_no_violation() -> None:
    kinds = (*cluster_faults.KINDS, "kill client", "kill server")
    directory, report, message = run_torture(REPLICATED, kinds, committed=10)
    assert report.recovered_by_sweeps >= 1, message
    assert report.records >= 10, message
    shutil.rmtree(directory)


@pytest.mark.long
@pytest.mark.parametrize("flavor", FLAVORS)
def test_torture_with_mysql_finds_no_violation(flavor: str) -> None:
    options = msgspec.structs.replace(OPTIONS, seconds=15.0, interval=(0.6, 1.2), mysql=flavor)
    directory, report, message = run_torture(options, applicable_faults(options), committed=10)
    assert report.recovered_by_sweeps + report.recovered_by_command >= 1, message
    assert report.markers_at_end >= 1, message
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_with_two_way_transfers_breaks_every_cycle() -> None:
    directory, report, message = run_torture(TWO_WAY, ["no prepared slots"], committed=200)
    assert report.victims >= 1, message
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_finds_cycles_without_deadlock_detection() -> None:
    options = msgspec.structs.replace(TWO_WAY, detects_deadlocks=False)
    directory, report, message = run_torture(
        options, ["no prepared slots"], violated="deadlock", committed=200
    )
    assert report.victims == 0, message
    shutil.rmtree(directory)


@pytest.mark.long
@pytest.mark.parametrize(
    ("store", "kind"),
    [("postgresql", SLOW_FLUSHES), ("", "pause client"), ("etcd", "pause client")],
)
def test_torture_with_aimed_aborts_finds_no_violation(store: str, kind: str) -> None:
    options = msgspec.structs.replace(CONTESTED, store=store)
    directory, report, message = run_torture(options, [kind], committed=200)
    assert report.aimed_aborts.keys() >= {"aborted", "committed"}, message
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_finds_planted_bug_in_mysql_adapter() -> None:
    options = msgspec.structs.replace(
        OPTIONS, seconds=15.0, interval=(0.6, 1.2), mysql=MARIADB, planted_bug=True
    )
    directory, _, _ = run_torture(options, ["disrupt XA statements"], violated="I1")
    shutil.rmtree(directory)


@pytest.mark.long
@pytest.mark.parametrize(
    ("store", "mysql"),
    [("", ""), ("postgresql", ""), ("etcd", ""), *(("", flavor) for flavor in FLAVORS)],
)
def test_torture_with_snapshots_reads_exact_totals(store: str, mysql: str) -> None:
    options = msgspec.structs.replace(
        OPTIONS, seconds=15.0, interval=(0.6, 1.2), store=store, mysql=mysql, reader="snapshot"
    )
    directory, _, _ = run_torture(options, applicable_faults(options), committed=30)
    shutil.rmtree(directory)


@pytest.mark.long
def test_torture_finds_wrong_totals_of_plain_reads() -> None:
    # More frequent kills would hit most clients before their first transaction.
    options = msgspec.structs.replace(OPTIONS, interval=(3.0, 4.0), reader="plain")
    directory, _, _ = run_torture(options, ["kill client"], violated="I12", committed=500)
    shutil.rmtree(directory)
