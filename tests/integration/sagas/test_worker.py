"""`syncpoint worker` resumes the sagas of killed processes and applies interventions."""

from __future__ import annotations

import json
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from syncpoint._demo.kill import kill_at
from syncpoint._operations.cli import main
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from tests.support.marks import long_except
from tests.support.servers.daemon import listening
from tests.support.servers.etcd import new_prefix
from tests.support.waiting import PATIENCE, until_blocking

APP = "tests.support.saga.service:coordinator"
ROOT = Path(__file__).parents[3]


class Service:
    """A service's directory, and the CLI on its log."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.directory = directory
        self.config = directory / "syncpoint.toml"
        self.use_log(f"sqlite:///{directory}/syncpoint.db")
        self._capsys = capsys

    def use_log(self, url: str) -> None:
        self.config.write_text(f'cluster = "shop"\nlog = "{url}"\n')

    def put(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    @property
    def done(self) -> list[str]:
        return (self.directory / "done").read_text().split()

    def run_command(self, command: str, *arguments: str) -> str:
        """Run `syncpoint sagas`, assert that it succeeds, and return its output."""
        code = main(["sagas", command, *arguments, "--config", str(self.config)])
        output, errors = self._capsys.readouterr()
        assert code == 0, errors
        return output

    def show(self, saga: str) -> dict[str, Any]:
        view: dict[str, Any] = json.loads(self.run_command("show", saga, "--json"))
        return view

    def until(self, saga: str, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """Wait until the output of `show` satisfies the condition."""
        return until_blocking(lambda: condition(view := self.show(saga)) and view)

    @contextmanager
    def worker(self) -> Iterator[subprocess.Popen[str]]:
        """Run a worker for the duration of the block, and assert that it exits cleanly."""
        process = subprocess.Popen(
            [sys.executable, "-m", "syncpoint", "worker", "--app", APP],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            assert process.stderr is not None
            assert "runs the sagas place_order" in process.stderr.readline()
            yield process
            if process.poll() is None:
                process.send_signal(signal.SIGTERM)
                _, errors = process.communicate(timeout=PATIENCE)
                assert process.returncode == 0, errors
        finally:
            process.kill()
            process.communicate()


@pytest.fixture
def service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Service:
    monkeypatch.setenv("SAGA_SERVICE", str(tmp_path))
    return Service(tmp_path, capsys)


def start_and_kill(service: Service, saga: str, step: str, seconds: float = 0) -> None:
    """Start the saga in a process that is killed in `step`."""
    service.put("stuck", step)
    kill_at("tests.support.saga.service", saga, str(seconds))
    service.put("stuck", "")


def has_ended(view: dict[str, Any]) -> bool:
    return view["ended_ms"] is not None


@pytest.mark.parametrize("step", long_except(["reserve", "charge", "ship"], "charge"))
def test_worker_resumes_saga_of_killed_process(service: Service, step: str) -> None:
    start_and_kill(service, "order-1", step)
    with service.worker():
        view = service.until("order-1", has_ended)
    assert (view["state"], view["result"], view["owners"]) == ("COMPLETED", "receipt", 2)
    assert service.done == ["reserve", "charge", "ship"], "no step is repeated that had ended"


def test_worker_on_etcd(
    service: Service, etcd: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = etcd.url(new_prefix())
    monkeypatch.setenv("SAGA_LOG", log)
    service.use_log(log)
    start_and_kill(service, "order-1", "charge")
    assert json.loads(service.run_command("list", "--json"))["sagas"][0]["doing"] == ["charge"]
    with service.worker():
        assert service.until("order-1", has_ended)["state"] == "COMPLETED"


def test_worker_takes_over_from_killed_worker(service: Service) -> None:
    start_and_kill(service, "order-1", "reserve")
    service.put("stuck", "charge")
    with service.worker() as first:
        service.until("order-1", lambda view: len(view["steps"]) == 2)
        first.kill()
        first.wait()
    service.put("stuck", "")
    with service.worker():
        assert service.until("order-1", has_ended)["state"] == "COMPLETED"


def test_sleeping_saga_is_cancelled(service: Service) -> None:
    start_and_kill(service, "order-1", "reserve", seconds=86_400)
    with service.worker():
        service.until("order-1", lambda view: view["steps"][0]["state"] == "succeeded")
        service.run_command("cancel", "order-1", "--reason", "no longer wanted")
        view = service.until("order-1", has_ended)
    assert view["state"] == "COMPENSATED"
    assert view["cause"].endswith(": no longer wanted")
    assert service.done == ["reserve", "release"]


def test_changed_function_parks_saga_until_resumed(service: Service) -> None:
    start_and_kill(service, "order-1", "charge")
    service.put("code", "2")
    with service.worker():
        view = service.until("order-1", lambda view: view["parked"])
        assert "the saga function has changed" in view["parked"]
        assert "weigh" in view["parked"] and "charge" in view["parked"]
    service.put("code", "")
    service.run_command("resume", "order-1", "--reason", "the old code is back")
    with service.worker():
        assert service.until("order-1", has_ended)["state"] == "COMPLETED"


def test_failing_compensation_is_skipped(service: Service) -> None:
    service.put("failing", "release")
    start_and_kill(service, "order-1", "reserve", seconds=86_400)
    with service.worker():
        service.until("order-1", lambda view: view["steps"][0]["state"] == "succeeded")
        service.run_command("cancel", "order-1", "--reason", "no longer wanted")
        service.until(
            "order-1", lambda view: (view["steps"][0]["compensation"] or {}).get("failures")
        )
        service.run_command("skip", "order-1", "reserve", "--reason", "by hand")
        view = service.until("order-1", has_ended)
    assert view["state"] == "FAILED_TO_COMPENSATE"
    assert view["said"][-1]["reason"] == "by hand"


def test_parked_saga_is_compensated_from_its_journal(service: Service) -> None:
    start_and_kill(service, "order-1", "reserve", seconds=86_400)
    with service.worker():
        service.until("order-1", lambda view: view["steps"][0]["state"] == "succeeded")
    service.put("code", "3")
    with service.worker():
        service.until("order-1", lambda view: view["parked"])
        service.run_command("compensate", "order-1", "--reason", "too old")
        assert service.until("order-1", has_ended)["state"] == "COMPENSATED"
    assert service.done == ["reserve", "release"]


def test_worker_serves_metrics_and_health_checks(service: Service) -> None:
    start_and_kill(service, "order-1", "charge")
    with listening("worker", "--app", APP) as client:
        finished = re.compile(r"syncpoint_sagas_finished_total\S+place_order\S+ 1.0")
        until_blocking(lambda: finished.search(client.get("/metrics").text))
        assert client.get("/healthz").text == "alive\n"
        assert client.get("/readyz").json().keys() == {"ready"}
        assert client.get("/api/v1/overview").status_code == 404


def test_worker_rejects_port_in_use(service: Service) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = str(other.getsockname()[1])
        command = [sys.executable, "-m", "syncpoint", "worker", "--app", APP, "--listen", port]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 2
    assert "give another with --listen" in result.stderr


def test_worker_requires_sagas(service: Service, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["worker", "--config", str(service.config)]) == 2
    error = " ".join(capsys.readouterr().err.split())
    assert "no saga is defined on this coordinator" in error and "@sagas.remote" in error
