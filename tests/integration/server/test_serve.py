"""`syncpoint serve` alongside crashing services, with real processes and databases."""

from __future__ import annotations

import fcntl
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from docgen.metrics import render
from syncpoint._demo.apps.transfer import BETWEEN_COMMITS
from syncpoint._demo.kill import kill_at
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment, service
from tests.support.coordinator.orphans import leave_prepared
from tests.support.servers.daemon import Daemon, daemon
from tests.support.servers.postgres import query, set_synchronous_standby
from tests.support.waiting import PATIENCE, until_blocking

PAGE = render()


@contextmanager
def missing_standby(stage: DatabaseEnvironment) -> Iterator[Callable[[], None]]:
    """Block commits in the ledger until the block ends or the yielded function is called."""
    url = stage.ledger.server.url()
    try:
        set_synchronous_standby(url, "nobody")
        yield lambda: set_synchronous_standby(url, "")
    finally:
        set_synchronous_standby(url, "")
    until_blocking(lambda: not stage.prepared())  # a blocked commit resumes asynchronously


def configure(config: Path, **settings: float) -> None:
    """Add settings to the configuration file, with frequent sweeps."""
    lines = (f"{name} = {value}\n" for name, value in {"sweep_interval": 0.2, **settings}.items())
    config.write_text(f"{config.read_text()}\n[settings]\n{''.join(lines)}")


def wait_for_ledger_branch(running: Daemon, stage: DatabaseEnvironment) -> None:
    """Wait until only the ledger's blocked commit remains, which ends even if the daemon exits."""
    running.wait_for(lambda: running.metrics().get("in_flight") == 1)
    running.wait_for(lambda: len(stage.prepared()) == 1)
    blocked = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    running.wait_for(lambda: query(stage.ledger.url, blocked))


def metric_names(running: Daemon) -> set[str]:
    """Return the name of every exported metric, as the documentation spells it."""
    text = running.get("/metrics", running.reader).text
    matches = re.findall(r"^# TYPE (\w+) (\w+)$", text, re.MULTILINE)
    return {name for name, _ in matches}


def test_daemon_recovers_killed_service_and_exports_metrics(
    config: Path, stage: DatabaseEnvironment
) -> None:
    before = stage.total()
    configure(config)
    with daemon(config.parent) as running:
        assert running.wait_until_ready() == {"ready": True, "problems": [], "away": {}}
        assert running.get("/healthz").text == "alive\n"
        kill_at(*service(config, BETWEEN_COMMITS))
        running.wait_for(lambda: not stage.prepared())
        (recovered,) = running.wait_for(lambda: running.said("recovered"))
        assert recovered["outcome"] == "committed"
        assert stage.total() == before

        # One branch, because a sweep could abort the transaction before a second is prepared.
        leave_prepared(config, stage.ledger, account=ACCOUNT)
        running.wait_for(lambda: not stage.prepared())
        running.wait_for(lambda: running.metrics()['recovered_total{outcome="aborted"}'] == 1)
        for gauge in ("prepared_slots_used", "in_doubt", "in_doubt_oldest_seconds"):
            series = f'{gauge}{{participant="ledger"}}'
            running.wait_for(lambda series=series: running.metrics()[series] == 0)
        metrics = running.metrics()
        assert metrics['recovered_total{outcome="committed"}'] == 1
        assert metrics['prepared_slots{participant="ledger"}'] > 0

        assert metric_names(running) == set(re.findall(r"`((?:syncpoint|process)_\w+)`", PAGE))
        assert running.stop() == 0
    assert [record["what"] for record in running.records()][-2:] == ["closed", "stopped"]


@pytest.mark.long
def test_two_daemons_coexist_and_survivor_recovers(
    config: Path, stage: DatabaseEnvironment
) -> None:
    configure(config)
    with daemon(config.parent) as first, daemon(config.parent) as second:
        for running in (first, second):
            running.wait_until_ready()
        for running in (first, second):
            running.wait_for(lambda running=running: running.metrics()["members"] == 2)
        leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)
        first.wait_for(lambda: not stage.prepared())
        first.process.kill()
        leave_prepared(config, *stage.databases, account=ACCOUNT)
        second.wait_for(lambda: not stage.prepared())
        second.wait_for(lambda: second.metrics()["members"] == 1)
        assert second.stop(signal.SIGINT) == 0


def test_daemon_finishes_running_recovery_on_signal(
    config: Path, stage: DatabaseEnvironment
) -> None:
    leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)
    configure(config, drain_timeout=600)
    with missing_standby(stage) as heal, daemon(config.parent) as running:
        wait_for_ledger_branch(running, stage)
        running.process.send_signal(signal.SIGTERM)
        running.wait_for(lambda: running.said("draining"))
        response = running.get("/readyz", running.reader)
        assert (response.status_code, response.json()["problems"]) == (503, ["it is stopping"])
        heal()
        assert running.process.wait(PATIENCE) == 0
        assert stage.prepared() == [] and not running.said("left")


def test_daemon_exits_after_drain_timeout(config: Path, stage: DatabaseEnvironment) -> None:
    leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)
    configure(config, drain_timeout=0.2)  # the commit stays blocked, so this always expires
    with missing_standby(stage), daemon(config.parent) as running:
        wait_for_ledger_branch(running, stage)
        assert running.stop() == 0
        assert running.said("left")


def test_daemon_exits_immediately_on_second_signal(
    config: Path, stage: DatabaseEnvironment
) -> None:
    leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)
    configure(config, drain_timeout=600)
    with missing_standby(stage), daemon(config.parent) as running:
        wait_for_ledger_branch(running, stage)
        running.process.send_signal(signal.SIGINT)
        running.wait_for(lambda: running.said("draining"))
        assert running.stop() == -signal.SIGTERM


@pytest.mark.long
def test_daemon_recovers_database_unreachable_at_start(
    config: Path, stage: DatabaseEnvironment
) -> None:
    leave_prepared(config, *stage.databases, account=ACCOUNT, commit=True)
    configure(config)
    stage.ledger.server.stop()
    try:
        with daemon(config.parent) as running:
            unreachable = running.wait_until_ready()["away"]
            assert (
                list(unreachable) == ["ledger"] and "Fix: start the server" in unreachable["ledger"]
            )
            running.wait_for(lambda: not stage.accounts.prepared())
            metrics = running.metrics()
            assert metrics['participant_up{participant="ledger"}'] == 0
            assert metrics['participant_up{participant="accounts"}'] == 1
            assert metrics['in_doubt{participant="ledger"}'] == 1
            assert metrics['in_doubt_oldest_seconds{participant="ledger"}'] > 0
            stage.ledger.server.start()
            running.wait_for(lambda: not stage.prepared())
            running.wait_for(lambda: running.wait_until_ready()["away"] == {})
    finally:
        stage.ledger.server.start()


def test_daemon_waits_for_unavailable_log(config: Path) -> None:
    with (config.parent / "syncpoint.db.lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with daemon(config.parent) as running:
            assert running.get("/healthz").status_code == 200
            (waits,) = running.wait_for(lambda: running.said("waiting"))
            response = running.get("/readyz", running.reader)
            assert (response.status_code, response.json()["problems"]) == (503, [waits["reason"]])
            assert "another process has held" in waits["reason"]
            fcntl.flock(held, fcntl.LOCK_UN)
            running.wait_until_ready()
            fcntl.flock(held, fcntl.LOCK_EX)
            response = running.get("/readyz", running.reader)
            assert response.status_code == 503
            assert response.json()["problems"] == ["the decision log did not respond within 2 s"]
            fcntl.flock(held, fcntl.LOCK_UN)
            running.wait_until_ready()
