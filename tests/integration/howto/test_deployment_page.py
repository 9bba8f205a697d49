"""Deploy, monitor and repair a worker and a relay with the commands of the operations pages."""

from __future__ import annotations

import asyncio
import re
import secrets
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from syncpoint import Coordinator
from syncpoint._operations.cli import main
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.howto.page import DOCS, blocks, guide
from tests.support.servers.kafka import read_committed
from tests.support.waiting import PATIENCE, until_blocking


def read_section(page: str, heading: str) -> str:
    text = (DOCS / "operations" / f"{page}.md").read_text("utf-8")
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def list_commands(section: str) -> list[str]:
    return "".join(blocks(section, "sh")).splitlines()


SETUP = read_section("deployment", "Before the first start")
WORKERS = read_section("deployment", "Running workers and schedules")
OUTBOX = read_section("deployment", "Running the outbox relay")
PROBED_WORKER, PROBED_RELAY = list_commands(
    read_section("deployment", "Monitoring workers and relays")
)
[DUE] = list_commands(read_section("monitoring", "Due work"))
SHOP = """
from datetime import datetime

from syncpoint import Coordinator, Sagas

coordinator = Coordinator.from_config("syncpoint.toml")
sagas = Sagas(coordinator, service="shop")


@sagas.step(pivot=True)
async def send_invoices(day: str) -> None:
    print(f"sending the invoices of {day}", flush=True)


@sagas.saga(cron="0 3 * * *", timezone="Europe/Berlin")
async def nightly(due: datetime) -> None:
    await send_invoices(due.date().isoformat())
"""


class Shell:
    """Runs the manual's commands in the current directory."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def run(self, command: str) -> str:
        code = main(shlex.split(command, comments=True)[1:])
        output = self._capsys.readouterr()
        assert code == 0, output
        return output.out

    @contextmanager
    def start(self, command: str) -> Iterator[Path]:
        """Run a process for the block, on a free port, and yield the file with its output."""
        program, *arguments = shlex.split(re.sub(r"--listen \d+", "--listen 0", command))
        words = [Path(sys.executable).with_name(program), *arguments]
        output = Path("output.txt")
        with output.open("w") as file, subprocess.Popen(words, stdout=file, stderr=file) as process:
            try:
                yield output
                process.terminate()
                assert process.wait(PATIENCE) == 0, output.read_text()
            finally:
                process.kill()


def wait_until_ready(output: Path) -> None:
    match = until_blocking(lambda: re.search(r"(http://127\.0\.0\.1:\d+)\n", output.read_text()))
    with httpx.Client(base_url=match[1], timeout=PATIENCE, trust_env=False) as client:
        until_blocking(lambda: client.get("/readyz").status_code == 200)


@pytest.fixture
def shell(
    postgres_server: EmbeddedServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Shell:
    monkeypatch.chdir(tmp_path)
    url = postgres_server.create_database(f"deployment_{secrets.token_hex(4)}")
    monkeypatch.setenv("DATABASE_URL", url)
    Path("syncpoint.toml").write_text(*blocks(SETUP, "toml"))
    Path("shop.py").write_text(SHOP)
    return Shell(capsys)


def test_recover_runs_before_the_first_migration(shell: Shell) -> None:
    [recover] = list_commands(guide("migrations").split("\n## Recover, then migrate\n")[1])
    assert "Nothing is in doubt" in shell.run(recover)


def test_worker_runs_schedule_and_sagas_queued_while_it_was_down(shell: Shell) -> None:
    shell.run(*list_commands(SETUP))
    worker, schedules, trigger = list_commands(WORKERS)
    with shell.start(worker) as output:
        until_blocking(lambda: "this worker runs" in output.read_text())
        until_blocking(lambda: "nightly" in shell.run(schedules))
        shell.run(trigger)
        until_blocking(lambda: "sending the invoices of" in output.read_text())
        until_blocking(lambda: "completed" in shell.run(schedules).lower())

    shell.run("syncpoint schedules pause nightly --reason outage")
    state, resume, trigger = list_commands(
        read_section("troubleshooting", "A schedule does not run")
    )
    assert "paused" in shell.run(state)
    shell.run(resume)
    assert "paused" not in shell.run(state)
    shell.run(trigger)

    queue, members = list_commands(read_section("troubleshooting", "Enqueued sagas do not start"))
    until_blocking(lambda: "nightly" in shell.run(queue))
    assert "queued" in shell.run(DUE)
    with shell.start(PROBED_WORKER) as output:
        wait_until_ready(output)
        until_blocking(lambda: "sending the invoices of" in output.read_text())
        until_blocking(lambda: "nightly" not in shell.run(queue))
        until_blocking(lambda: "of 1000" in shell.run(members))


async def send(topic: str, value: bytes) -> None:
    coordinator = Coordinator.from_config("syncpoint.toml")
    async with coordinator, coordinator.transaction():
        await coordinator.participant("events", Kafka).send(topic, key=b"order", value=value)


def test_relay_publishes_backlog_that_commands_report(
    shell: Shell, broker: Brokers, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KAFKA_SERVERS", broker.bootstrap_servers)
    Path("syncpoint.toml").write_text("".join(blocks(SETUP + OUTBOX, "toml")))
    create, relay = list_commands(OUTBOX)
    status, publish = list_commands(
        read_section("troubleshooting", "Outbox records do not reach Kafka")
    )
    shell.run(create)
    asyncio.run(send(topic, b"first"))
    assert "1 row" in shell.run(status)
    assert "outbox" in shell.run(DUE)
    shell.run(publish)
    assert "No rows are pending" in shell.run(status)

    asyncio.run(send(topic, b"second"))
    assert PROBED_RELAY.startswith(f"{relay} --listen ")
    with shell.start(PROBED_RELAY) as output:
        wait_until_ready(output)
        until_blocking(lambda: "No rows are pending" in shell.run(status))
    records = asyncio.run(read_committed(broker.bootstrap_servers, topic))
    assert [record.value for record in records] == [b"first", b"second"]
