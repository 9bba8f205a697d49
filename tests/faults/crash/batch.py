"""Run cases that share a fault concurrently, each with its own process and account.

One server crash hits all of them, each at its own boundary, and one `syncpoint recover` completes
their branches. Each case is checked separately.
"""

from __future__ import annotations

import asyncio
import fcntl
import secrets
import signal
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import groupby
from pathlib import Path

import msgspec

from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.crash.fault_injection import wire_bytes
from tests.faults.crash.fork_server import ForkedProcess
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.invariants import CaseEvidence, CaseState, batch_violations, violations
from tests.faults.crash.matrix import NETWORK_FAULTS, PAUSES, SERVER_FAULTS, Case, Fault, Scenario
from tests.faults.crash.process import Plan
from tests.support.marks import long
from tests.support.proxy import Fault as LinkFault
from tests.support.proxy import Proxy
from tests.support.servers.signals import stopped, suspend_process
from tests.support.waiting import until

MAX_PROCESSES = 40
"""Each process uses two of a server's three hundred connections."""
MAX_CONCURRENT_STARTS = 4
"""Limits concurrent start-up, so that no transaction times out before its fault."""
TRANSACTION_TIMEOUT = 50.0
"""Never meant to pass, even while a killed server restarts."""
PAUSED_TRANSACTION_TIMEOUT = 1.5
"""The timeout of transactions whose process or server is paused. See `HeldClock`."""

LINK_FAULTS = {
    Fault.LOST: LinkFault.LOSE_ANSWER,
    Fault.CUT: LinkFault.LOSE_REQUEST,
    Fault.SILENT: LinkFault.BLACK_HOLE,
}


class BatchResult(msgspec.Struct, frozen=True):
    """The violations of each case by name, and of the batch as a whole."""

    cases: dict[str, list[str]]
    whole: list[str]
    options: str = ""
    """Options for the command that reruns a case."""

    @property
    def wrong(self) -> dict[str, list[str]]:
        failed = {name: wrong for name, wrong in self.cases.items() if wrong}
        return failed | ({"the whole batch": self.whole} if self.whole else {})

    def check(self) -> None:
        """Raise `AssertionError` with each failed case's violations and the command to rerun it."""
        lines = [
            f"{name}: {'; '.join(wrong)}\n"
            f"    python -m tests.faults.crash {self.options}--only '{name}'"
            for name, wrong in self.wrong.items()
        ]
        assert not lines, "\n".join(["", *lines])


def batches[CaseT: Case](
    cases: Iterable[CaseT], at_once: int = MAX_PROCESSES
) -> Iterator[list[CaseT]]:
    """Group the cases by fault into batches of at most `at_once`."""

    def kind(case: Case) -> tuple[str, bool]:
        return case.fault, case.has_key

    for _, group in groupby(sorted(cases, key=kind), key=kind):
        rest = list(group)
        while rest:
            yield rest[:at_once]
            del rest[:at_once]


def sampled_batches[CaseT: Case](
    cases: Iterable[CaseT], group: Callable[[Iterable[CaseT]], Iterable[list[CaseT]]] = batches
) -> list[object]:
    """Return batches as test parameters. Those with the cases outside the sample are `long`.

    Of the representative cases, the sample has each that kills the process, and every third one of
    each batch with another fault.
    """
    cases = list(cases)
    sample = [
        batch if batch[0].fault is Fault.KILLED else batch[::3]
        for batch in group(case for case in cases if case.is_representative)
    ]
    sampled = {case for batch in sample for case in batch}
    return [*sample, *map(long, group(case for case in cases if case not in sampled))]


class RunningCase:
    """A case in progress."""

    def __init__(self, case: Case, plan: Plan) -> None:
        self.case = case
        self.plan = plan
        self.hit = False
        self.fired: list[LinkFault] = []
        self.process: ForkedProcess | None = None
        self.repeat: ForkedProcess | None = None
        self.proxies: dict[str, Proxy] = {}

    @property
    def alive(self) -> ForkedProcess:
        assert self.process is not None
        return self.process

    @property
    def transaction(self) -> str:
        return self.alive.tagged_lines("id")[0]

    def heal_links(self) -> None:
        for proxy in self.proxies.values():
            proxy.heal()


class Batch:
    """Cases with one fault, on a log of their own unless another one is named."""

    options = ""

    def __init__(
        self,
        harness: CrashHarness,
        cases: list[Case],
        planted: str = "",
        log: str | None = None,
        driver: str = "psycopg",
    ) -> None:
        self.driver = driver
        if driver != "psycopg":
            self.options = f"--driver {driver} "
        self.harness = harness
        self.fault = cases[0].fault
        self.seconds = self._seconds()
        self.log = log or harness.new_log()
        self.planted = planted
        name = secrets.token_hex(3)
        self.all = [
            RunningCase(case, self._plan(case, f"{name}-{number}"))
            for number, case in enumerate(cases)
        ]

    def _seconds(self) -> float:
        """Return the timeout of the batch's transactions."""
        return PAUSED_TRANSACTION_TIMEOUT if self.fault in PAUSES else TRANSACTION_TIMEOUT

    def _plan(self, case: Case, account: str) -> Plan:
        log_fault = case.fault in (Fault.LOST, Fault.CUT) and " " not in case.point
        fault_actions = {Fault.KILLED: "kill", Fault.LOST: "lose", Fault.CUT: "refuse"}
        return self.plan(
            way=case.way,
            driver=self.driver,
            account=account,
            point=case.point if log_fault or case.fault not in NETWORK_FAULTS else "",
            occurrence=case.occurrence,
            fate=fault_actions.get(case.fault, "wait"),
            holds_clock=case.fault in PAUSES,
            key=account if case.has_key else None,
        )

    def plan(self, **fields: object) -> Plan:
        """Return the plan for a process of this batch."""
        base = Plan(log=self.log, timeout=self.seconds, planted=self.planted, **self.harness.direct)
        return msgspec.structs.replace(base, **fields)

    async def run(self) -> BatchResult:
        self.harness.open_accounts([running.plan.account for running in self.all])
        with self.harness.branches_of_another_log() as foreign:
            async with self._proxies():
                await self._run_with_fault()
            self.harness.wait_for_sessions_to_end()
            transactions = {running.plan.account: running.transaction for running in self.all}
            before = await self.harness.books(self.log, transactions)
            exit_code = await self._recover()
            after = await self.harness.books(self.log, transactions)
            await self._transfer_again()
            later = await self.harness.books(self.log, transactions)
            left = self.harness.prepared()
        facts = {
            running.case.name: _collect_evidence(running, before, after, later)
            for running in self.all
        }
        return BatchResult(
            {name: violations(evidence) for name, evidence in facts.items()},
            batch_violations(exit_code, left, foreign),
            self.options,
        )

    # The faults.

    async def _run_with_fault(self) -> None:
        slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)

        async def open_in_turn(running: RunningCase) -> None:
            async with slots:
                running.process = await self.harness.nursery.start(running.plan)
                assert await running.alive.wait_for_line("open"), self.harness.nursery.errors()

        await self._for_all_cases(open_in_turn)

        async def take_its_turn(running: RunningCase) -> None:
            async with slots:
                self._arm_proxies(running)
                running.alive.go_on()
                await self._wait_for_failpoint(running)
            if self.fault is Fault.SILENT:
                # A process closes as soon as it has an outcome, and then waits only `drain_timeout`
                # for its link. The last case of the batch may take longer than that.
                await self._wait_for_outcome(running)
                running.heal_links()

        await self._for_all_cases(take_its_turn)
        await self._inject_fault()

    async def _inject_fault(self) -> None:
        """Apply the fault to all waiting processes, and wait for them to exit."""
        if self.fault is Fault.KILLED:
            await self._for_all_cases(self._wait_for_kill)
        elif self.fault is Fault.PAUSED:
            await self._pause_the_processes()
        elif self.fault in (Fault.FIRST_KILLED, Fault.SECOND_KILLED):
            server = self.harness.servers[SERVER_FAULTS[self.fault]]
            await self._kill_and_start(server)
        elif self.fault in SERVER_FAULTS:
            with stopped(self.harness.servers[SERVER_FAULTS[self.fault]]):
                for running in self.all:
                    running.alive.go_on()
                await self._for_all_cases(self._wait_for_outcome)
            await self._for_all_cases(self._wait_for_exit)
        elif self.fault is Fault.SILENT:
            await self._for_all_cases(self._wait_for_exit)
        else:
            await self._for_all_cases(self._wait_for_outcome)
            for running in self.all:
                running.heal_links()
            await self._for_all_cases(self._wait_for_exit)

    async def _kill_and_start(self, server: EmbeddedServer | Brokers) -> None:
        await asyncio.to_thread(server.kill)
        for running in self.all:
            running.alive.go_on()
        await asyncio.to_thread(server.start)
        await self._for_all_cases(self._wait_for_exit)

    async def _for_all_cases(self, do: Callable[[RunningCase], Awaitable[None]]) -> None:
        await asyncio.gather(*(do(running) for running in self.all))

    async def _wait_for_failpoint(self, running: RunningCase) -> None:
        """Wait until the process has reached the point of its fault."""
        if self.fault is Fault.SILENT:
            await until(lambda: any(proxy.fired for proxy in running.proxies.values()))
            running.alive.go_on()
        elif self.fault not in NETWORK_FAULTS:
            running.hit = await running.alive.wait_for_line("reached")
        else:
            await running.alive.until("told")

    async def _wait_for_kill(self, running: RunningCase) -> None:
        running.hit = await running.alive.ended() == -signal.SIGKILL and bool(
            running.alive.tagged_lines("reached")
        )

    async def _wait_for_outcome(self, running: RunningCase) -> None:
        await running.alive.until("told")

    async def _wait_for_exit(self, running: RunningCase) -> None:
        assert await running.alive.ended() == 0, self.harness.nursery.errors()
        if self.fault in NETWORK_FAULTS:
            running.fired = [fault for proxy in running.proxies.values() for fault in proxy.fired]
            expected = 1 + running.case.point.count("+")
            running.hit = len(running.fired) == expected or bool(
                running.alive.tagged_lines("reached")
            )

    async def _pause_the_processes(self) -> None:
        """Pause the processes beyond their deadlines, while another process recovers their
        branches.

        That is `syncpoint recover` for cases with a key, and a sweeping service otherwise.
        """
        await self._stop_all()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.seconds
        sweeps = not self.all[0].case.has_key
        other = await (self._start("sweeper") if sweeps else self._start_recover_command())
        if sweeps:
            await other.until("sweeping")
        else:
            assert await other.ended() == 0 and other.tagged_lines("exit") == ["0"], other.lines
        await asyncio.sleep(deadline - loop.time())  # timing: their deadlines must have passed
        await asyncio.to_thread(self.harness.wait_for_branches_to_end)
        for running in self.all:
            running.alive.signal(signal.SIGCONT)
            running.alive.go_on()
        await self._for_all_cases(self._wait_for_exit)
        if sweeps:
            other.go_on()
            assert await other.ended() == 0, self.harness.nursery.errors()

    async def _stop_all(self) -> None:
        """Stop every process, retrying if one of them holds the log file's lock."""
        path = self.log.partition("sqlite:///")[2]
        lock = Path(f"{path}.lock") if path else None

        def try_to_stop() -> bool:
            for running in self.all:
                suspend_process(running.alive.id)
            if lock is None or _is_unlocked(lock):
                return True
            for running in self.all:
                running.alive.signal(signal.SIGCONT)
            return False

        await until(try_to_stop)

    @asynccontextmanager
    async def _proxies(self) -> AsyncIterator[None]:
        """For network faults, give each case its own proxy in front of each database."""
        async with AsyncExitStack() as stack:
            for running in self.all:
                if running.case.fault not in NETWORK_FAULTS or running.plan.point:
                    continue
                urls = {}
                for name, server in zip(self.harness.direct, self.harness.servers, strict=True):
                    proxy = await stack.enter_async_context(Proxy(server.port))
                    cut_by_reset(proxy)
                    running.proxies[name] = proxy
                    urls[name] = proxy.url(self.harness.direct[name])
                running.plan = msgspec.structs.replace(running.plan, **urls)
            yield

    def _arm_proxies(self, running: RunningCase) -> None:
        """Set up the network fault of a process that has opened and sent no work yet."""
        if not running.proxies.keys() & self.harness.direct.keys():
            return
        participant, _, statements = running.case.point.partition(" ")
        proxy = running.proxies[participant]
        *before, last = statements.split(" + ")
        for statement in before:
            proxy.on(self._wire_bytes(statement), LinkFault.LOSE_ANSWER)
        proxy.on(self._wire_bytes(last), LINK_FAULTS[running.case.fault])

    def _wire_bytes(self, statement: str) -> bytes:
        return wire_bytes(statement, self.driver)

    # After the fault.

    async def _recover(self) -> int:
        """Run `syncpoint recover` while retries wait on the keys of the killed processes."""
        for running in self.all:
            if self.fault is Fault.KILLED and running.case.has_key:
                again = msgspec.structs.replace(running.plan, way=Scenario.KEYED, point="")
                running.repeat = await self.harness.nursery.start(again)
                running.repeat.go_on()
        command = await self._start_recover_command()
        assert await command.ended() == 0, command.lines
        for running in self.all:
            if running.repeat is not None:
                assert await running.repeat.ended() == 0, self.harness.nursery.errors()
        return int(command.tagged_lines("exit")[0])

    async def _start(self, role: str, **fields: object) -> ForkedProcess:
        return await self.harness.nursery.start(self.plan(role=role, **fields))

    async def _start_recover_command(self) -> ForkedProcess:
        return await self._start("recover", config=str(self.harness.config(self.log, self.seconds)))

    async def _transfer_again(self) -> None:
        accounts = tuple(running.plan.account for running in self.all)
        customer = await self._start("customer", many=accounts, timeout=TRANSACTION_TIMEOUT)
        await customer.until("done")
        assert await customer.ended() == 0, self.harness.nursery.errors()


def _is_unlocked(lock: Path) -> bool:
    with lock.open() as file, suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def cut_by_reset(proxy: Proxy) -> None:
    """Make the proxy close connections with RST instead of FIN. Accepted sockets inherit this."""
    assert proxy._listener is not None
    linger = struct.pack("ii", 1, 0)
    proxy._listener.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)


def _collect_evidence(
    running: RunningCase,
    before: dict[str, CaseState],
    after: dict[str, CaseState],
    later: dict[str, CaseState],
) -> CaseEvidence:
    account = running.plan.account
    slow = [
        float(seconds) >= running.plan.timeout for seconds in running.alive.tagged_lines("took")
    ]
    outcome = (running.alive.tagged_lines("told") or [""])[0].split() or [""]
    repeat = None
    if running.repeat is not None:
        retry_outcome = (running.repeat.tagged_lines("told") or [""])[0].split() or [""]
        repeat = (
            retry_outcome[0],
            retry_outcome[1] if len(retry_outcome) > 1 else running.repeat.tagged_lines("id")[0],
        )
    # The broker takes longer to restart than a closing process waits for it.
    is_unreachable = running.case.fault is Fault.BROKER_KILLED
    return CaseEvidence(
        case=running.case,
        transaction=running.transaction,
        hit=running.hit,
        output=(*running.alive.lines, *(f"fired {fault.value}" for fault in running.fired)),
        reported_outcome=outcome[0],
        reported_transaction=outcome[1] if len(outcome) > 1 else "",
        late=running.case.fault not in PAUSES and not is_unreachable and any(slow),
        left=not is_unreachable and any(running.alive.tagged_lines("left")),
        repeat=repeat,
        before=before[account],
        after=after[account],
        later=later[account],
    )
