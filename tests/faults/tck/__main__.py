"""The official test suite of MicroProfile LRA: `make tck`.

    make tck                        # all of it, Java and Python together, Camel and Quarkus
    make tck TESTS=TckTests         # one class; TESTS=TckTests#join one test
    make tck TESTS=camel            # one client: camel or quarkus
    make tck KILL_EVERY=4           # while the daemon that answers is killed every four seconds

The participants run in WildFly, the coordinators are two daemons on one log. Camel and Quarkus
run afterwards against one daemon, which is not killed. Needs Java 25 and Maven 3.10. The exit code
is 1 if a test has failed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

import httpx
from fastapi import FastAPI, HTTPException
from fastapi.responses import PlainTextResponse

from syncpoint.lra import Action, LRAMiddleware, Participant, Transport
from tests.faults.tck.clients import CHECKS, run_client
from tests.faults.tck.wildfly import prepare
from tests.support.operations.lra.replicas import replicas
from tests.support.participants.http.services import serving

HERE = Path(__file__).parent
SUMMARY_LINES = re.compile(rb"Tests run:|<<< (FAILURE|ERROR)|BUILD|COMPILATION ERROR")
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "syncpoint"

LOG = CACHE / "wildfly/tck.log"
"""The full output of the last run."""
WILDFLY_URLS = ("http://localhost:8380/", "http://127.0.0.1:8380/")
"""The participants of the suite, at the default port plus the offset in arquillian.xml."""


class OrdersService:
    """The service `orders`, whose routes are added once its URL is known."""

    def __init__(self) -> None:
        self.app = FastAPI()
        self.last_callback = "nothing"

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self.app(scope, receive, send)

    def begin(self, coordinator: str, url: str) -> None:
        """Add the endpoint that places an order in an action with the given stock service."""
        orders = Participant("orders", coordinator=coordinator, url=url)
        orders.complete(lambda action: self.note("complete", action))
        orders.compensate(lambda action: self.note("compensate", action))
        self.app.add_middleware(LRAMiddleware, participants=[orders])

        @self.app.post("/orders")
        @orders.action(timeout=60)
        async def order(stock: str, status: int) -> str:
            async with httpx.AsyncClient(transport=Transport(), timeout=60) as client:
                (await client.put(stock)).raise_for_status()
            if status != 200:
                raise HTTPException(status)
            return "ordered"

        @self.app.get("/told", response_class=PlainTextResponse)
        async def told() -> str:
            return self.last_callback

    def note(self, callback: str, action: Action) -> None:
        """Record the coordinator's latest callback."""
        self.last_callback = callback


async def run(tests: str, kill_every: float) -> int:
    """Run the suite and return Maven's exit code."""
    home = await asyncio.to_thread(prepare, CACHE / "wildfly")
    with tempfile.TemporaryDirectory(prefix="syncpoint-tck-") as temporary:
        directory, service = Path(temporary), OrdersService()
        async with (
            serving(service) as url,
            replicas(directory, 2, [url, *WILDFLY_URLS], kill_every=kill_every) as daemons,
        ):
            service.begin(daemons.url, url)
            command = [
                *("mvn", "-B", "-f", str(HERE / "pom.xml"), "test"),
                *(f"-Dcoordinator={daemons.url}", f"-Dorders={url}", f"-Dwildfly={home}"),
                f"-Dbuild={CACHE / 'wildfly/target'}",
                *([f"-Dtest={tests}"] if tests else []),
            ]
            pipe, both = asyncio.subprocess.PIPE, asyncio.subprocess.STDOUT
            maven = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=both)
            assert maven.stdout is not None
            with LOG.open("wb") as log:
                async for line in maven.stdout:
                    log.write(line)
                    if SUMMARY_LINES.search(line):
                        print(line.decode("utf-8", "replace").rstrip(), flush=True)
            code = await maven.wait()
            if kill_every:
                print(f"{daemons.kills} daemons were killed while they answered")
            return code


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.tck")
    parser.add_argument("--tests", default="", help="a class, CLASS#METHOD, camel or quarkus")
    parser.add_argument("--kill-every", type=float, default=0, metavar="SECONDS")
    options = parser.parse_args()
    results = (
        [] if options.tests in CHECKS else [asyncio.run(run(options.tests, options.kill_every))]
    )
    for client in CHECKS:
        if options.tests in ("", client):
            results.append(asyncio.run(run_client(client, CACHE)))
    return int(any(results))


if __name__ == "__main__":
    sys.exit(main())
