"""Back up the running service, restore it on another server, and run that copy alongside it.

The copy keeps production's brokers and payment provider, as a restore after a disaster would. It
runs neither the relay nor the consumer, whose work would reach production by design.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from msgspec.structs import replace

from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.faults.timing import holds_within, pace
from tests.faults.torture.network import OnRequest, Rule
from tests.faults.torture.soak.checker import Clone
from tests.faults.torture.soak.environment import disconnected
from tests.faults.torture.soak.model import (
    ACCOUNTS,
    DATABASES,
    LEDGER,
    SETTINGS,
    Call,
    Message,
    Plan,
    Request,
    Response,
    kind_of,
)
from tests.faults.torture.soak.single.environment import (
    REPORTS,
    ServiceSlot,
    SingleEnvironment,
)
from tests.faults.torture.soak.single.workload import SingleWorkload
from tests.released import versions
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

OWNER = "staging"
"""The role that restores and uses the copy. It only owns its databases."""
RESTORE_OPTIONS = ("--single-transaction", "--no-owner", "--no-acl", "--no-comments")
MAX_HELD_TRANSFERS = 3
EVENT_INTERVAL = 0.05
EVENT_LAG = 12
"""Records that keep the consumer busy, so that the backup has an unfinished Kafka commit."""


class CloneSlot(ServiceSlot):
    """A process on the restored databases. Its calls and responses are not production's."""

    def __init__(self, stage: SingleEnvironment, urls: dict[str, str], evidence: Clone) -> None:
        super().__init__(stage, "clone")
        self.urls = urls
        self._evidence = evidence
        self._awaits_response = False

    async def request(self, kind: str, work: str = "") -> None:
        self._awaits_response = True
        self.send(Request(kind, work))
        await until(lambda: not self._awaits_response)

    async def wait_for_call(self, name: str) -> None:
        """Wait for a payment for this work or kind of work. The checker reports its absence."""
        calls = self._evidence.calls
        await holds_within(
            lambda: any(name in (call.work, kind_of(call.work)) for call in calls), PATIENCE
        )

    def _plan(self) -> Plan:
        # In mode `prepared`, its recovery sees the Kafka transactions of production's consumer.
        return replace(super()._plan(), log=self.urls[ACCOUNTS], urls=self.urls, has_outbox=False)

    def _receive(self, message: Message) -> None:
        match message:
            case Call():
                self._evidence.calls.append(message)
                self.send(message)
            case Response(error=error):
                self._awaits_response = bool(error)
            case _:
                super()._receive(message)


class Operator:
    """Runs the manual's commands. Its methods block, and raise `CalledProcessError`."""

    def __init__(self, stage: SingleEnvironment) -> None:
        self._stage = stage
        self._directory = Path(tempfile.mkdtemp(prefix="clone-", dir=stage.folder))

    def back_up(self) -> None:
        urls = {name: database.url for name, database in self._stage.databases.items()}
        self._run_syncpoint(
            self._stage.log_url, urls, "backup", "dump", "backup", "--retired", REPORTS
        )

    def restore(self, server: EmbeddedServer) -> dict[str, str]:
        """Restore the backup under new names, and return the owner's URLs."""
        query(server.start().url(), f"CREATE ROLE {OWNER} LOGIN PASSWORD '{server.password}'")
        urls = {}
        for name in DATABASES:
            query(server.url(), f"CREATE DATABASE staging_{name} OWNER {OWNER}")
            admin_url = server.url(f"staging_{name}")
            query(admin_url, "CREATE EXTENSION pageinspect")  # the dump has it, and its comment
            urls[name] = admin_url.replace("//postgres:", f"//{OWNER}:")
            self._run("pg_restore", *RESTORE_OPTIONS, "-d", urls[name], f"backup/{name}.dump")
        options = ["--manifest", "backup/manifest.json"]
        self._run_syncpoint(urls[ACCOUNTS], urls, "log", "restored", *options)
        return urls

    def _run_syncpoint(self, log: str, urls: Mapping[str, str], *arguments: str) -> None:
        lines = ['cluster = "shop"', f'log = "{log}"', "[settings]"]
        lines += [f"{name} = {value}" for name, value in SETTINGS.items()]
        for name, url in urls.items():
            lines += [f"[participants.{name}]", 'kind = "postgresql"', f'url = "{url}"']
        lines += ["[participants.consumed-events]", 'kind = "kafka"', 'mode = "prepared"']
        lines += [f'bootstrap_servers = "{self._stage.brokers.bootstrap_servers}"']
        (self._directory / "syncpoint.toml").write_text("\n".join(lines))
        python = versions.command() if self._stage.release else [sys.executable]
        self._run(*python, "-m", "syncpoint", *arguments, "--config", "syncpoint.toml")

    def _run(self, *command: str) -> None:
        release = self._stage.release
        variables = versions.environment(release) if release else dict(os.environ)
        programs = find_binaries(self._stage.databases[ACCOUNTS].server.major)
        variables["PATH"] = f"{programs}{os.pathsep}{variables['PATH']}"
        subprocess.run(
            command,
            cwd=self._directory,
            env=variables,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=True,
        )


async def restore_and_clone(workload: SingleWorkload) -> None:
    """Let a copy repeat production's payments, and then give it production's URL of the ledger."""
    stage = workload.stage
    evidence = Clone()
    stage.round.clone = evidence
    operator = Operator(stage)
    server = EmbeddedServer()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.to_thread, server.close)
        try:
            invoices = await _back_up_before_payments(workload, operator, evidence)
            urls = await asyncio.to_thread(operator.restore, server)
        except subprocess.CalledProcessError as error:
            evidence.error = f"exit code {error.returncode}: {' '.join(error.stderr.split())}"
            return
        for url in urls.values():
            evidence.effects += await asyncio.to_thread(query, url, "SELECT work, name FROM effect")
        clone = CloneSlot(stage, urls, evidence)
        await stack.enter_async_context(clone.listening())
        await clone.launch()
        for name in reversed(invoices):  # each payment gets the other's number as its argument
            await clone.request("approval", name)
            await clone.wait_for_call(name)
        await clone.wait_for_call("schedule")
        clone.urls[LEDGER] = stage.databases[LEDGER].url
        await asyncio.gather(clone.restart(), stage.victim.launch())
        for _ in range(MAX_HELD_TRANSFERS):  # production's own recovery may commit a branch first
            if await _recover_during_commit(workload, clone):
                evidence.has_spared_branch = True
                break
        await asyncio.gather(clone.stop(signal.SIGTERM), stage.victim.stop(signal.SIGTERM))


async def _back_up_before_payments(
    workload: SingleWorkload, operator: Operator, evidence: Clone
) -> Sequence[str]:
    """Take the backup while two invoices await approval. Pay them, and return their ids."""
    work = workload.stage.round.work
    invoices = [workload.submit("invoice"), workload.submit("invoice")]
    await workload.wait_for_responses(invoices)
    evidence.earlier_work = [name for name in work if work[name].finished]
    backup = asyncio.create_task(asyncio.to_thread(operator.back_up))
    while not backup.done():
        if sum(kind_of(name) == "event" and not work[name].finished for name in work) < EVENT_LAG:
            workload.submit("event")
        await pace(EVENT_INTERVAL)
    await backup
    for name in invoices:
        work[name].started = time.monotonic()
        await workload.wait_for_work([workload.submit("approval", key=name), name])
    return invoices


async def _recover_during_commit(workload: SingleWorkload, clone: CloneSlot) -> bool:
    """Run the clone's recovery while a transfer of production has committed only its debit.

    Return whether the credit was still prepared afterwards.
    """
    stage = workload.stage
    rule = Rule(b"COMMIT PREPARED", OnRequest.LOSE_REQUEST)
    stage.victim.networks[LEDGER].rules.append(rule)
    transfer = workload.submit("held-transfer", stage.victim)
    async with asyncio.timeout(PATIENCE):
        await rule.fired.wait()
    with disconnected([stage.victim], LEDGER):
        before = await stage.query("SELECT gid FROM pg_prepared_xacts", LEDGER)
        await clone.request("sweep")
        after = await stage.query("SELECT gid FROM pg_prepared_xacts", LEDGER)
    await workload.wait_for_responses([transfer])
    return not set(before).isdisjoint(after)
