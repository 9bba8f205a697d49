"""`syncpoint demo` and the README's example, end to end."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer

REPOSITORY = Path(__file__).parents[3]
ENVIRONMENT = {
    **os.environ,
    "PYTHONPATH": str(REPOSITORY),
    "PYTHONUNBUFFERED": "1",
    "COLUMNS": "100",
    "NO_COLOR": "1",
}


def run(
    *arguments: str, cwd: Path = REPOSITORY, **environment: str
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        capture_output=True, text=True, check=False, env={**ENVIRONMENT, **environment}, cwd=cwd,
        timeout=200,
    )  # fmt: skip


@pytest.fixture(scope="module")
def told() -> str:
    """Run the demo and return its output."""
    result = run("-m", "syncpoint", "demo", "--transfers", "40")
    assert result.returncode == 0, result.stdout + result.stderr
    # Kafka is downloaded and prepared on first use, unless another test has done that.
    assert all(line.endswith(", once") for line in result.stderr.splitlines()), result.stderr
    return result.stdout


class TestDemo:
    def test_the_crash_by_hand_loses_money_and_leaves_a_nameless_lock(self, told: str) -> None:
        by_hand = told[told.index("hand-written code") : told.index("The same crash")]
        assert "39,900. 100 are gone" in by_hand
        assert "Consumers of the topic see 40 records, without this one" in by_hand
        assert "the record of the transfer is lost" in by_hand
        assert re.search(r"Left behind in ledger: _sa_[0-9a-f]{32}", by_hand)
        assert "canceling statement due to lock timeout" in by_hand

    def test_the_same_crash_with_syncpoint_is_recovered(self, told: str) -> None:
        between = told[told.index("The same crash") : told.index("Killed a little earlier")]
        assert "39,900. 100 are gone for the moment" in between
        for participant in ("ledger", "events"):
            assert re.search(rf"In doubt in {participant}:\s+sp:[0-9a-f]{{16}}:", between)
        assert "1 committed, 0 rolled back, 0 still in doubt" in between
        assert re.search(r"Recovered in [0-9.]+ s\. Total balance: 40,000", between)
        assert "Consumers of the topic see 41 records, this one among them" in " ".join(
            between.split()
        )

    def test_before_the_decision_it_is_rolled_back(self, told: str) -> None:
        earlier = told[told.index("Killed a little earlier") : told.index("Summary of the crashes")]
        assert len(re.findall(r"In doubt in \w+:\s+sp:", earlier)) == 3
        assert "0 committed, 1 rolled back, 0 still in doubt" in earlier
        assert "Consumers of the topic see 42 records, this one not among" in " ".join(
            earlier.split()
        )

    def test_an_order_is_undone_and_another_one_finished_by_somebody_else(self, told: str) -> None:
        text = " ".join(told[told.index("An order over three services") :].split())
        assert "got the reason: stock 100, payments 0, deliveries 0" in text
        assert "right after the payment: stock 99, payments 1, deliveries 0" in text
        assert re.search(r"finished it in [0-9.]+ s: stock 99, payments 1, deliveries 1", text)

    def test_the_table_compares_what_was_measured(self, told: str) -> None:
        table = told[
            told.index("Summary of the crashes") : told.index("An order over three services")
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

    def test_without_a_terminal_there_is_neither_colour_nor_a_bar(self, told: str) -> None:
        assert "\x1b" not in told
        assert all(len(line) <= 100 for line in told.splitlines())


def test_where_no_broker_can_be_had_the_story_goes_on_without_the_topic(tmp_path: Path) -> None:
    result = run("-m", "syncpoint", "demo", "--transfers", "5", SYNCPOINT_KAFKA_JARS=str(tmp_path))
    assert (result.returncode, result.stderr) == (0, "")
    text = " ".join(result.stdout.split())
    assert "The demo continues without a topic: SYNCPOINT_KAFKA_JARS is" in text
    assert "set it to the `libs` directory of an unpacked Apache Kafka" in text
    assert "1 committed, 0 rolled back, 0 still in doubt" in text
    assert "onsumers of the topic" not in text


@pytest.fixture
def folders() -> Iterator[Path]:
    """A temporary directory for the demo. Its path is short because socket paths are limited."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


@pytest.fixture
def running_demo(folders: Path) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(
        [sys.executable, "-m", "syncpoint", "demo", "--transfers", "100000"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=REPOSITORY,
        env=ENVIRONMENT | {"TMPDIR": str(folders)},
    )  # fmt: skip
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.mark.parametrize(
    ("number", "code", "said"),
    [(signal.SIGINT, 130, "syncpoint: interrupted"), (signal.SIGTERM, 143, "")],
)
def test_an_interrupted_demo_stops_its_servers(
    running_demo: subprocess.Popen[str],
    folders: Path,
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
    assert len(ports) == 3
    # Python prints a warning if an event loop is interrupted while it is being created.
    while not list(folders.glob("syncpoint-demo-*/syncpoint.db")):
        time.sleep(0.01)
    running_demo.send_signal(number)
    _, errors = running_demo.communicate(timeout=30)
    assert (running_demo.returncode, errors.count("\n")) == (code, 1 if said else 0), errors
    assert errors.startswith(said)
    for port in ports:
        with socket.socket() as client:
            assert client.connect_ex(("127.0.0.1", port)) != 0


def test_the_example_of_the_readme_runs(
    tmp_path: Path, postgres_servers: tuple[EmbeddedServer, EmbeddedServer]
) -> None:
    urls = [server.start().create_database("example") for server in postgres_servers]
    result = run(str(REPOSITORY / "examples" / "transfer.py"), *urls, cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == ["account: [('alice', 70)]", "entry: [('bob', 30)]"]
