"""Build a Camel and a Quarkus service, and check their actions against a daemon."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import product
from pathlib import Path

import httpx

from syncpoint.coordinator.embedded.process import free_ports
from tests.support.operations.lra.replicas import Replica, write_configuration
from tests.support.waiting import until

HERE = Path(__file__).parent
TIMEOUT = 120.0


class Service:
    """A running Java service, and the daemon that coordinates its actions."""

    def __init__(self, http: httpx.AsyncClient, url: str, coordinator: str, log: Path) -> None:
        self.http = http
        self.url = url
        self.coordinator = coordinator
        self.daemon_log = log

    async def events(self) -> list[list[str]]:
        """Return the recorded events, each as its name, the action's id and the step option."""
        response = (await self.http.get(f"{self.url}/events")).raise_for_status()
        return [line.split(" ", 2) for line in response.text.splitlines()]

    async def begin(self, parent: str = "") -> str:
        response = await self.http.post(f"{self.coordinator}/start", params={"ParentLRA": parent})
        return response.raise_for_status().text

    async def call(self, path: str, action: str = "", *, seat: str = "7A", **headers: str) -> str:
        """Call an endpoint, and return the id of the action in which it worked."""
        before = len(await self.events())
        headers |= {"seat": seat} | ({"Long-Running-Action": action} if action else {})
        response = await self.http.post(f"{self.url}/{path}", headers=headers)
        worked = [id for event, id, _ in (await self.events())[before:] if event == "work"]
        assert worked, f"the step did not run: {response.status_code} {response.text:.300}"
        return worked[0]

    async def expect(self, action: str, status: str, *callbacks: str) -> None:
        """Wait until the action has ended, then check its status and its callbacks."""
        url = action.partition("?")[0]

        async def final_status() -> httpx.Response | None:
            response = await self.http.get(f"{url}/status")
            return None if response.text in _UNFINISHED else response

        actual = (await until(final_status, timeout=TIMEOUT)).text
        events = [event for event, id, _ in await self.events() if id.startswith(url)]
        assert (actual, events) == (status, ["work", *callbacks]), (actual, events)


_UNFINISHED = ("Active", "Closing", "Cancelling")


async def success_closes(service: Service) -> None:
    await service.expect(await service.call("book"), "Closed", "complete")


async def failure_cancels(service: Service) -> None:
    await service.expect(await service.call("book", reject="yes"), "Cancelled", "compensate")


async def time_limit_cancels(service: Service) -> None:
    for parent in ("", await service.begin()):
        action = await service.call("hold", await service.begin(parent))
        await service.expect(action, "Cancelled", "compensate")


async def step_cancels_nested_action_only(service: Service) -> None:
    parent = await service.begin()
    action = await service.call("abort", await service.begin(parent))
    await service.expect(action, "Cancelled", "compensate")
    assert (await service.http.get(f"{parent}/status")).text == "Active"


async def step_options_reach_compensation(service: Service) -> None:
    for seat in ("window seat", "7A,7B", "#7", "100%", 'the "best"', "<7>", "a|b", "../7"):
        action = await service.call("book", seat=seat, reject="yes")
        await service.expect(action, "Cancelled", "compensate")
        assert ["compensate", action, seat] in await service.events(), seat


async def parent_compensates_closed_nested_action(service: Service) -> None:
    parent = await service.begin()
    action = await service.call("nest", parent)
    await service.expect(action, "Closed", "complete")
    assert (await service.http.put(f"{parent}/cancel")).text == "Cancelled"
    await service.expect(action, "Cancelled", "complete", "compensate")


async def failed_compensation_fails_action(service: Service) -> None:
    await service.expect(await service.call("charge"), "FailedToCancel", "compensate")


async def requests_log_no_warnings(service: Service) -> None:
    log = service.daemon_log.read_text("utf-8").lower()
    assert "upgrade" not in log and "websocket" not in log, log


_COMMON = (success_closes, failure_cancels, time_limit_cancels, step_cancels_nested_action_only)
CHECKS = {
    "camel": (*_COMMON, step_options_reach_compensation, requests_log_no_warnings),
    "quarkus": (
        *_COMMON,
        parent_compensates_closed_nested_action,
        failed_compensation_fails_action,
        requests_log_no_warnings,
    ),
}


def build(client: str, directory: Path) -> Path:
    """Build a copy of the client's project in `directory`, and return its `target` directory."""
    shutil.rmtree(directory / "src", ignore_errors=True)
    shutil.copytree(HERE / client, directory, dirs_exist_ok=True)
    subprocess.run(["mvn", "-B", "-q", "package"], cwd=directory, check=True)
    return directory / "target"


@asynccontextmanager
async def running(client: str, target: Path, folder: Path) -> AsyncIterator[Service]:
    """Run a daemon and the client's service until the end of the block."""
    port, callbacks = free_ports(2)
    origins = product(("127.0.0.1", "localhost"), (port, callbacks))
    write_configuration(folder, [f"http://{host}:{number}/" for host, number in origins])
    daemon, java = Replica(folder, 0), None
    try:
        await daemon.start()
        coordinator = f"{daemon.url}/lra-coordinator"
        path, arguments = {
            "camel": ("", [
                f"-Dport={port}", f"-Dcallbacks={callbacks}", f"-Dcoordinator={coordinator}",
                "-cp", f"{target}/classes:{target}/dependency/*", "syncpoint.Bookings",
            ]),
            "quarkus": ("/bookings", [
                f"-Dquarkus.http.port={port}", f"-Dquarkus.lra.coordinator-url={coordinator}",
                "-jar", f"{target}/quarkus-app/quarkus-run.jar",
            ]),
        }[client]  # fmt: skip
        with (target / "service.log").open("wb") as log:
            java = await asyncio.create_subprocess_exec(
                "java", "-XX:TieredStopAtLevel=1", *arguments, stdout=log, stderr=log
            )
        async with httpx.AsyncClient(timeout=TIMEOUT, trust_env=False) as http:
            url = f"http://127.0.0.1:{port}{path}"
            service = Service(http, url, coordinator, folder / "daemon-0.log")
            await _wait_until_ready(service, java, target / "service.log")
            yield service
    finally:
        if java is not None and java.returncode is None:
            java.kill()
            await java.wait()
        await daemon.kill()


async def _wait_until_ready(service: Service, java: asyncio.subprocess.Process, log: Path) -> None:
    # Camel opens its ports while it is still starting routes, so wait for its startup record.
    async def is_ready() -> bool:
        assert java.returncode is None, f"the service has exited: see {log}"
        with suppress(httpx.HTTPError):
            if b" started in " in await asyncio.to_thread(log.read_bytes):
                await service.events()
                return True
        return False

    await until(is_ready, timeout=TIMEOUT)


async def run_client(client: str, cache: Path) -> int:
    """Run the checks of one client, and return how many failed."""
    target = await asyncio.to_thread(build, client, cache / f"lra-{client}")
    failures = 0
    with tempfile.TemporaryDirectory(prefix=f"syncpoint-{client}-") as directory:
        async with running(client, target, Path(directory)) as service:
            for check in CHECKS[client]:
                try:
                    await check(service)
                except AssertionError, TimeoutError, httpx.HTTPError:
                    failures += 1
                    print(f"{client}: {check.__name__} FAILED\n{traceback.format_exc()}")
    print(f"{client}: checks run: {len(CHECKS[client])}, failures: {failures}", flush=True)
    return failures
