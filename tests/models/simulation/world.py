"""A simulated world: real protocol code in a simulated environment, with one seed and one queue.

It starts with a safety phase of random length, with faults. Then everything heals and restarts, and
every transaction must complete. The same options give the same history, event by event.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from random import Random
from typing import Any, NamedTuple

from syncpoint.coordinator.engine.recovery.rules import (
    InDoubtTracker,
    RecoveryCase,
    horizon_candidate,
    low_watermark,
)
from syncpoint.coordinator.log.base import Incident, ReadResult
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import (
    BranchId,
    MemberId,
    Outcome,
    Status,
    TransactionId,
    Verdict,
    id_floor,
    id_time_ms,
)
from syncpoint.coordinator.protocol import Phase, TransactionStateMachine
from syncpoint.coordinator.snapshot import Snapshotter
from syncpoint.coordinator.stores.postgresql.continuity import ContinuityChecker
from syncpoint.participants.postgres.sql.statements import VolatileXid
from tests.models.simulation import clients, deadlocks, keys, services
from tests.models.simulation.checkers import (
    COMMITTED,
    PREPARED,
    WORKING,
    Checker,
    GroundTruth,
    Violation,
)
from tests.models.simulation.disasters import DISASTERS, new_clone_id
from tests.models.simulation.drivers import Driver
from tests.models.simulation.faults import RETENTION, Options
from tests.models.simulation.logserver import LogServer
from tests.models.simulation.network import Network
from tests.models.simulation.processes import Process
from tests.models.simulation.resources import NO_LIMIT, LastResource, Resource, Slot
from tests.models.simulation.snapshots import ReadingService, readers_running
from tests.models.simulation.sweeper import Sweeper

MAX_SKEW = 4.0


def read_status(world: World, truth: GroundTruth, reading: ReadResult) -> Status:
    """Derive the status from a linearizable read, as `Coordinator.status` does."""
    if reading.record is None:
        return Status.FORGOTTEN if truth.id < reading.horizon else Status.UNDECIDED
    verdict = reading.record.answer or reading.record.decision.verdict
    if verdict is Verdict.DELEGATED:
        return Status.UNDECIDED
    return Status.COMMITTED if verdict is Verdict.COMMIT else Status.ABORTED


class Parts(NamedTuple):
    """The components of a world. A planted bug replaces one of them."""

    transaction: Any = TransactionStateMachine
    register: Any = LogState
    watch: Any = InDoubtTracker
    clear_mark: Any = low_watermark
    horizon_candidate: Any = horizon_candidate
    driver: Any = Driver
    teller: Any = clients.OutcomeReporter
    caller: Any = keys.Caller
    remote: Any = services.RemoteClient
    sweeper: Any = Sweeper
    process: Any = Process
    resource: Any = Resource
    log: Any = LogServer
    restore: Any = LogState.raise_horizon
    clone_id: Any = new_clone_id
    status: Any = read_status
    continuity: Any = ContinuityChecker
    volatile_xid: Any = VolatileXid
    snapshotter: Any = None
    """If set, every process takes snapshots until the world heals."""


REAL = Parts()
WITH_READERS = Parts(snapshotter=Snapshotter)


class World:
    """The whole state of one simulation run."""

    def __init__(
        self, options: Options, parts: Parts = REAL, trace: list[str] | None = None
    ) -> None:
        self.options = options
        self.parts = parts
        self.trace = trace
        self.queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.sequence = 0
        self.now = 0.0
        self.epoch_ms = 1_760_000_000_000
        self.log_age_ms = 0 if options.fresh_log else 60_000
        self.random = Random(f"events {options.seed} {options.salt}").random
        self.counts: dict[str, int] = {}
        self.outcomes: dict[str, int] = {}
        self.checker = Checker()
        self.slots: dict[BranchId, Slot] = {}
        self.healed = False
        self.quiet_at = 0.0
        self.early_horizon_used = False
        self._numbers = 0
        self._read_rates(options)
        self.network = Network(self, options)
        self.logs: list[LogServer] = [
            parts.log(self, n + 1) for n in range(2 if options.on("two-logs") else 1)
        ]
        self.every_log = list(self.logs)
        self.resources = [parts.resource(self, f"db{n}") for n in range(options.resources)]
        if options.on("few-slots"):
            for resource in self.resources:
                resource.slots_most = 1 + int(2.0 * options.rates["few-slots"])
        self.last_resource = LastResource(self, "topic")
        for log in self.logs:
            for resource in self.resources:
                log.register.register(resource.name, resource.name, self.epoch_ms)
        self.members: dict[str, dict[MemberId, tuple[Heartbeat, Process, float]]] = {
            log.id: {} for log in self.logs
        }
        self.processes: list[Process] = []
        self.sweepers: list[Sweeper] = []
        self.readers: list[ReadingService] = []

    def _read_rates(self, options: Options) -> None:
        self.crash_rate = options.rate("crash", 0.0005, 0.01)
        self.crash_at_decision = options.rate("crash-at-decision", 0.02, 0.3)
        self.pause_at_decision = options.rate("pause-at-decision", 0.02, 0.25)
        self.backend_crash = options.rate("backend-crash", 0.3, 0.8)
        self.pause_most = 2.4 * RETENTION
        self.late_prepare = options.rate("late-prepare", 0.02, 0.25)
        self.late_prepare_most = 2.0 * RETENTION * options.rate("late-prepare", 0.1, 1.0)
        self.sleepy = options.rate("sleepy-sweep", 0.01, 0.2)
        self.sleep_most = options.rate("sleepy-sweep", 1.0, 2.0 * RETENTION)
        self.marks_lost = options.rate("marks-lost", 0.1, 0.9)
        self.members_wrong = options.rate("members-wrong", 0.02, 0.5)
        self.members_linger = options.members_linger
        draw = Random(f"clocks {options.seed}").random
        places = range(options.processes)
        amount = options.rate("clocks", 0.2, 1.0)
        # In some worlds a clock is off by more than the retention: as an hour is in real life.
        self.jump_most = MAX_SKEW if options.rates.get("clocks", 0.0) < 0.8 else 3.0 * RETENTION
        self.skew = [MAX_SKEW * amount * (2.0 * draw() - 1.0) for _ in places]
        self.fastest = max(self.skew)
        self.tempo = [1.0 + 0.3 * amount * (2.0 * draw() - 1.0) for _ in places]

    # Time.

    def at(self, delay: float, call: Callable[..., None], *arguments: Any) -> None:
        self.sequence += 1
        heappush(self.queue, (self.now + delay, self.sequence, call, arguments))

    def run_until(self, end: float) -> None:
        queue = self.queue
        while queue and queue[0][0] <= end:
            self.now, _, call, arguments = heappop(queue)
            call(*arguments)
        self.now = end

    # Observations: counters for coverage, and trace lines for replaying a failure.

    def count(self, what: str, by: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + by

    def note(self, line: str) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.now:9.4f}  {line}")

    def number(self) -> int:
        self._numbers += 1
        return self._numbers

    # Transactions.

    def draw_id(self, process: Process) -> TransactionId:
        digits = f"{process.wall_ms():012x}"
        number = self.number()
        return TransactionId(f"{digits[:8]}-{digits[8:]}-7{number % 4096:03x}-8000-{number:012x}")

    def begun(self, transaction: TransactionId, process: Process) -> None:
        self.checker.truths[transaction] = GroundTruth(transaction, process.log)

    def started(self, truth: GroundTruth, plan: clients.Plan) -> None:
        self.count(f"shape: {plan.shape}")
        if self.trace is not None:
            self.note(f"{plan} begins as {truth.id}")
        for delay in plan.polls:
            self.at(delay, self.poll, truth)

    def poll(self, truth: GroundTruth) -> None:
        """Read the status linearizably."""
        log: LogServer = truth.log  # type: ignore[assignment]
        reading = log.register.read(truth.id)
        self.checker.status_read(truth, self.parts.status(self, truth, reading))

    def report_outcome(self, truth: GroundTruth, outcome: Outcome, heuristic: bool) -> None:
        """Count the outcome reported to a client and pass it to the checker."""
        label = "heuristic" if heuristic else outcome.value
        self.outcomes[label] = self.outcomes.get(label, 0) + 1
        if self.trace is not None:
            self.note(f"the client of {truth.id} is told {label}")
        self.checker.outcome_reported(truth, outcome, heuristic=heuristic)

    def quarantined(self, slot: Slot, refused_at: float) -> None:
        self.count("a branch is quarantined")
        if slot.came_back:
            self.count("S30 a branch of a restored database is quarantined")
        elif slot.truth.restored:
            self.count("S17 a branch that a restored log does not know is quarantined")
        self.checker.quarantined(slot, refused_at, self._need(slot))

    def _need(self, slot: Slot) -> str:
        """Return the reason why a quarantine was unavoidable, or an empty string.

        Neither a low watermark nor the horizon passes an id that is younger than the retention by
        the slowest live clock. So either the horizon was raised manually, or the transaction
        exceeded that age, by the fastest clock ever, when its PREPARE arrived. If its coordinator
        was alive and published its transactions, its clock counted from when it joined, and the
        transaction must already have been that old by that clock alone.
        """
        if self.early_horizon_used:
            return "the horizon was raised early"
        if slot.came_back:
            return "the resource went back to a time when it was prepared"
        if slot.truth.restored:
            return "the log was restored from a backup"
        generated_at = (id_time_ms(slot.truth.id) - self.epoch_ms) / 1000
        counted_at = slot.process.joined_at if slot.attended else slot.prepared_at
        if counted_at + self.fastest - generated_at >= RETENTION:
            return "its transaction was older than the retention before anybody could know of it"
        return ""

    def count_recovery(self, process: Process, case: RecoveryCase) -> None:
        transaction = case.transaction
        for other in self.processes:
            if other is not process and other.alive and transaction in other.drivers:
                self.count("S08 two coordinators drive one transaction")
        truth = self.checker.truths.get(transaction)
        if truth is None or case.record is not None:
            return
        owners = {slot.process.alive for slot in truth.slots}
        if owners == {False}:
            self.count("S02 recovery finds what a dead coordinator left undecided")

    def note_crash(self, process: Process) -> None:
        """Classify a crash by how far the transactions of the process had come."""
        if self.trace is not None:
            self.note(f"{process} crashes")
        for driver in process.drivers.values():
            truth = self.checker.truths.get(driver.core.id)
            if driver.once or truth is None:
                continue
            states = [slot.state for slot in truth.slots if slot.writes]
            if driver.core.phase is Phase.ACTIVE:
                self.count("S01 a crash before any PREPARE")
            elif truth.outcome is Verdict.COMMIT and COMMITTED not in states:
                self.count("S04 a crash between the decision and the second phase")
            elif truth.outcome is Verdict.COMMIT and PREPARED in states:
                self.count("S05 a crash in the middle of the second phase")
            elif truth.outcome is Verdict.COMMIT:
                self.count("S06 a crash after the second phase, before the answer")
            elif PREPARED in states and WORKING in states:
                self.count("S02 a crash between two PREPAREs")
            elif driver.core.phase is Phase.COMMIT_PROPOSED:
                self.count("S03 a crash with all votes in hand")

    # Processes.

    def log_of(self, process_index: int) -> LogServer:
        return self.logs[process_index % len(self.logs)]

    def boot(self, process_index: int) -> Process:
        process = self.parts.process(self, process_index, self.log_of(process_index))
        if self.healed:
            process.crash_rate = 0.0
        if process_index < len(self.processes):
            self.processes[process_index] = process
        else:
            self.processes.append(process)
        if self.trace is not None:
            self.note(f"{process} starts on {process.log}")
        process.start()
        absent = self.options.on("absent-sweeper") and process_index % 2 == 0
        if self.healed or not absent:
            sweeper = self.parts.sweeper(process)
            self.sweepers.append(sweeper)
            sweeper.start()
        if self.parts.snapshotter is not None and not self.healed:
            self.readers.append(ReadingService(process))
        return process

    def died(self, process: Process) -> None:
        self.at(0.1 + 1.5 * self.random() ** 2, self._reboot, process)

    def _reboot(self, dead: Process) -> None:
        if self.processes[dead.index] is dead:
            self.boot(dead.index)

    def some_process(self, process_index: int) -> Process | None:
        """Find a coordinator that can serve a client now, starting at the given index."""
        for offset in range(len(self.processes)):
            process = self.processes[(process_index + offset) % len(self.processes)]
            if process.alive and process.ready and not process.paused:
                return process
        return None

    def key_process(self, first: int, process_index: int) -> Process | None:
        """A coordinator on the log of the key's first caller."""
        candidates = [
            candidate
            for candidate in self.processes
            if candidate.log is self.log_of(first)
            and candidate.alive
            and candidate.ready
            and not candidate.paused
        ]
        return candidates[process_index % len(candidates)] if candidates else None

    def other_process(self, process: Process) -> Process | None:
        candidates = [
            candidate
            for candidate in self.processes
            if candidate.log is process.log
            and candidate.alive
            and candidate.ready
            and candidate is not process
        ]
        if not candidates:
            return process if process.alive else None
        return candidates[int(self.random() * len(candidates))]

    # The two phases.

    def run(self) -> None:
        """Run the whole history. Raises `Violation` as soon as an invariant breaks."""
        with readers_running(self):
            self._run_safety_phase()
        self._heal()
        self._require_an_end()

    def _run_safety_phase(self) -> None:
        options = self.options
        draw = Random(f"plans {options.seed}")
        for process_index in range(options.processes):
            self.boot(process_index)
        self.run_until(0.3)
        for number in range(options.transactions):
            plan = clients.Plan(number, draw, options)
            if options.only is None or number in options.only:
                self.at(plan.start, clients.make(self, plan).start)
        if options.on("deadlock"):
            for client in deadlocks.pairs(self, Random(f"deadlocks {options.seed}")):
                if options.only is None or client.plan.number in options.only:
                    self.at(client.plan.start, client.start)
        self._schedule_faults(Random(f"faults {options.seed}"))
        self.run_until(0.3 + options.safety)

    def _schedule_faults(self, draw: Random) -> None:
        options, safety = self.options, self.options.safety
        for kind, most, fault in (
            ("resource-down", 3, self._resource_down),
            ("resource-restart", 4, self._resource_restart),
            ("log-down", 2, self._log_down),
            ("pause", 2, self._pause),
            ("crash", 2, self._crash),
            ("clocks", 2, self._clock_jump),
            ("early-horizon", 3, self._early_horizon),
            ("person", 3, self._operator_rolls_back),
            *((kind, most, partial(fault, self)) for kind, most, fault in DISASTERS),
        ):
            times = [(draw.random(), draw.random(), draw.random()) for _ in range(most)]
            for number, (at, which, amount) in enumerate(times):
                if options.on(kind) and number <= options.rates[kind] * most:
                    # A backup is restored late, when much has been purged since it was taken.
                    when = at**0.25 if kind == "resource-restored" else at
                    self.at(when * safety, fault, which, amount)

    def _resource_down(self, which: float, amount: float) -> None:
        resource = self.resources[int(which * len(self.resources))]
        resource.down = True
        self.count("a resource is unreachable")
        self.note(f"{resource.name} is unreachable")
        self.at(0.2 + 2.4 * RETENTION * amount**2, self._up, resource)

    def _up(self, server: Resource | LogServer) -> None:
        server.down = False

    def _resource_restart(self, which: float, amount: float) -> None:
        resource = self.resources[int(which * len(self.resources))]
        self.count("a resource restarts")
        self.note(f"{resource.name} restarts")
        resource.restart()

    def _log_down(self, which: float, amount: float) -> None:
        log = self.logs[int(which * len(self.logs))]
        log.down = True
        self.count("S12 the log is unavailable")
        self.note(f"{log} is unavailable")
        self.at(0.2 + 2.0 * amount, self._up, log)

    def _pause(self, which: float, amount: float) -> None:
        self.processes[int(which * len(self.processes))].pause(0.1 + self.pause_most * amount)

    def _crash(self, which: float, amount: float) -> None:
        self.processes[int(which * len(self.processes))].crash()

    def _clock_jump(self, which: float, amount: float) -> None:
        process_index = int(which * len(self.skew))
        before, self.skew[process_index] = (
            self.skew[process_index],
            self.jump_most * (2.0 * amount - 1.0),
        )
        jump = abs(self.skew[process_index] - before)
        if self.processes[process_index].alive and jump > RETENTION / 2:
            self.count("S43 the clock of a living coordinator jumps")
            if jump > RETENTION:
                self.count("S43 it jumps by more than the retention")
        self.fastest = max(self.fastest, *self.skew)

    def _early_horizon(self, which: float, amount: float) -> None:
        """Raise the horizon manually past running transactions. Agreement must still hold."""
        log = self.logs[int(which * len(self.logs))]
        to = id_floor(self.epoch_ms + int((self.now + 1.0 - 3.0 * amount * amount) * 1000))
        if freeze := self.network.freezes.get(log):
            freeze.end()  # like any write, it comes after the freeze
        self.early_horizon_used = True
        self.count("the horizon is raised early")
        self.note(f"the horizon of {log} is raised to {to}")
        log.register.raise_horizon(to)

    def _operator_rolls_back(self, which: float, amount: float) -> None:
        self.resources[int(which * len(self.resources))].roll_back_manually()

    def _heal(self) -> None:
        """Stop all faults and restart what is down. Paused processes resume on schedule."""
        self.note("everything heals")
        self.healed = True
        self.crash_rate = self.crash_at_decision = self.pause_at_decision = 0.0
        self.backend_crash = 0.0
        self.late_prepare = self.sleepy = self.marks_lost = self.members_wrong = 0.0
        self.network.heal()
        for server in (*self.resources, *self.logs):
            server.down = server.full = False
        for resource in self.resources:
            resource.locked_out = resource.stalled = False
            resource.slots_most = NO_LIMIT
            resource.release_held(canceled=False)
        for process in self.processes:
            process.crash_rate = 0.0
            process.disk_fails, process.lacks = False, None
        self.skew = [0.0 for _ in self.skew]
        self.fastest = max(self.fastest, 0.0)
        self.run_until(max(self.now, self.quiet_at))
        if self.options.restart_all:
            for process in self.processes:
                process.crash()
        absent = self.options.on("absent-sweeper")
        for process in self.processes:
            if absent and process.alive and process.index % 2 == 0:
                self.parts.sweeper(process).start()

    def _require_an_end(self) -> None:
        from tests.models.simulation.termination import check_termination

        check_termination(self)


__all__ = ["REAL", "WITH_READERS", "Incident", "Parts", "Violation", "World"]
