"""`syncpoint demo` and the README's example, end to end."""

from __future__ import annotations

import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.commands.running import ENVIRONMENT, run_python
from tests.support.marks import long
from tests.support.tools import ROOT
from tests.support.waiting import PATIENCE, until_blocking


@pytest.fixture(scope="module")
def demo_output() -> str:
    """Run the demo and return its output."""
    result = run_python("-m", "syncpoint", "demo", "--transfers", "40", COLUMNS="80")
    assert result.returncode == 0, result.stdout + result.stderr
    # Kafka is downloaded and prepared on first use, unless another test has done that.
    assert all(line.endswith(", once") for line in result.stderr.splitlines()), result.stderr
    return result.stdout


class TestDemo:
    def test_hand_written_crash_loses_money_and_leaves_lock(self, demo_output: str) -> None:
        by_hand = demo_output[
            demo_output.index("hand-written code") : demo_output.index("The same crash")
        ]
        by_hand = " ".join(by_hand.split())
        assert "39,900. 100 are gone" in by_hand
        assert "Consumers of the topic see 40 records, without this one" in by_hand
        assert "the record of the transfer is lost" in by_hand
        assert re.search(r"Left behind in ledger: _sa_[0-9a-f]{32}", by_hand)
        assert "canceling statement due to lock timeout" in by_hand

    def test_crash_between_commits_is_recovered(self, demo_output: str) -> None:
        between = demo_output[
            demo_output.index("The same crash") : demo_output.index("Killed a little earlier")
        ]
        assert "39,900. 100 are gone for the moment" in between
        for participant in ("ledger", "events"):
            assert re.search(rf"In doubt in {participant}:\s+sp:[0-9a-f]{{16}}:", between)
        assert "1 committed, 0 rolled back, 0 still in doubt" in between
        assert re.search(r"Recovered in [0-9.]+ s\. Total balance: 40,000", between)
        assert "Consumers of the topic see 41 records, this one among them" in " ".join(
            between.split()
        )

    def test_crash_before_decision_is_rolled_back(self, demo_output: str) -> None:
        earlier = demo_output[
            demo_output.index("Killed a little earlier") : demo_output.index(
                "Summary of the crashes"
            )
        ]
        assert len(re.findall(r"In doubt in \w+:\s+sp:", earlier)) == 3
        assert "0 committed, 1 rolled back, 0 still in doubt" in earlier
        assert "Consumers of the topic see 42 records, this one not among" in " ".join(
            earlier.split()
        )

    def test_saga_is_compensated_and_another_taken_over(self, demo_output: str) -> None:
        text = " ".join(demo_output[demo_output.index("An order over three services") :].split())
        assert "got the reason: stock 100, payments 0, deliveries 0" in text
        assert "right after the payment: stock 99, payments 1, deliveries 0" in text
        assert re.search(r"finished it in [0-9.]+ s: stock 99, payments 1, deliveries 1", text)

    def test_snapshots_are_exact_where_plain_reads_are_wrong(self, demo_output: str) -> None:
        report = demo_output[demo_output.index("A report over both databases") :]
        assert "Plain reads: 40,100." in report
        assert "Snapshots: 40,000; 40,000; 40,000." in report

    def test_summary_table_compares_crashes(self, demo_output: str) -> None:
        table = demo_output[
            demo_output.index("Summary of the crashes") : demo_output.index(
                "An order over three services"
            )
        ]
        rows = {cells[0]: cells[1:] for cells in re.findall(r"^  (\w.*?)   +(.*)$", table, re.M)}
        assert rows["branches in doubt"][0].split() == ["1", "0", "0"]
        assert rows["money before the crash"][0].split() == ["40,000"] * 3
        assert rows["money after the crash"][0].split() == ["39,900", "39,900", "40,000"]
        assert re.findall(r"\d+ of \d+", rows["visible records"][0]) == [
            "40 of 41", "41 of 41", "42 of 42"
        ]  # fmt: skip
        assert rows["locks still held"][0].split()[1:] == ["0", "0"]
        assert "never by itself" in rows["seconds to recover"][0]

    def test_last_lines_name_result_and_next_steps(self, demo_output: str) -> None:
        result, dashboard, tutorial = demo_output.splitlines()[-3:]
        assert result.startswith("Everything held: the total balance is still 40,000")
        assert "make dashboard" in dashboard
        assert (ROOT / tutorial.removeprefix("Follow the tutorial: ")).is_file()

    def test_output_is_plain_without_terminal(self, demo_output: str) -> None:
        assert "\x1b" not in demo_output
        assert all(len(line) <= 80 for line in demo_output.splitlines())

    def test_recover_output_breaks_no_cell(self, demo_output: str) -> None:
        assert re.search(r"prepared in +accounts, events, ledger *\n", demo_output)
        assert re.search(r"result +rolled back *\n", demo_output)


@pytest.mark.long
def test_demo_continues_without_kafka(tmp_path: Path) -> None:
    result = run_python(
        "-m", "syncpoint", "demo", "--transfers", "5", SYNCPOINT_KAFKA_JARS=str(tmp_path)
    )
    assert (result.returncode, result.stderr) == (0, "")
    text = " ".join(result.stdout.split())
    assert "The demo continues without a topic: SYNCPOINT_KAFKA_JARS is" in text
    assert "set it to the `libs` directory of an unpacked Apache Kafka" in text
    assert "1 committed, 0 rolled back, 0 still in doubt" in text
    assert "onsumers of the topic" not in text


@pytest.fixture
def temp_root() -> Iterator[Path]:
    """A temporary directory for the demo. Its path is short because socket paths are limited."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


@pytest.fixture
def running_demo(temp_root: Path, has_kafka: bool) -> Iterator[subprocess.Popen[str]]:
    no_kafka = {} if has_kafka else {"SYNCPOINT_KAFKA_JARS": str(temp_root)}
    process = subprocess.Popen(
        [sys.executable, "-m", "syncpoint", "demo", "--transfers", "100000"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT,
        env=ENVIRONMENT | no_kafka | {"TMPDIR": str(temp_root)},
    )  # fmt: skip
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.mark.long
@pytest.mark.parametrize(
    ("has_kafka", "number", "code", "said"),
    [
        (False, signal.SIGINT, 130, "syncpoint: interrupted"),
        long(True, signal.SIGINT, 130, "syncpoint: interrupted"),
        long(True, signal.SIGTERM, 143, ""),
    ],
)
def test_interrupted_demo_stops_its_servers(
    running_demo: subprocess.Popen[str],
    temp_root: Path,
    has_kafka: bool,
    number: signal.Signals,
    code: int,
    said: str,
) -> None:
    assert running_demo.stdout is not None
    ports: list[int] = []
    for line in running_demo.stdout:
        ports += [int(port) for port in re.findall(r"127\.0\.0\.1:(\d+)", line)]
        if "transfers with Syncpoint" in line:
            break
    assert len(ports) == 2 + has_kafka
    # Python prints a warning if an event loop is interrupted while it is being created.
    until_blocking(lambda: list(temp_root.glob("syncpoint-demo-*/syncpoint.db")))
    running_demo.send_signal(number)
    _, errors = running_demo.communicate(timeout=PATIENCE)
    assert (running_demo.returncode, errors.count("\n")) == (code, 1 if said else 0), errors
    assert errors.startswith(said)
    for port in ports:
        with socket.socket() as client:
            assert client.connect_ex(("127.0.0.1", port)) != 0


def test_readme_example_runs(
    tmp_path: Path, postgres_servers: tuple[EmbeddedServer, EmbeddedServer]
) -> None:
    urls = [server.start().create_database("example") for server in postgres_servers]
    result = run_python(str(ROOT / "examples" / "transfer.py"), *urls, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == ["account: [('alice', 70)]", "entry: [('bob', 30)]"]
