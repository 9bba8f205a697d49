"""Random histories of processes and databases, with lost or late calls and crashes.

A seed determines a whole history, so that it can be replayed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

import msgspec

from syncpoint.coordinator.stores.paxos.messages import AcceptorRequest, JoinBallot, LogPosition
from syncpoint.coordinator.stores.paxos.proposer import Broadcast, Plan, Proposer, RandomDelay
from tests.models.ballots.acceptor import (
    Acceptor,
    History,
    InvariantViolation,
    PrimaryCopy,
    Tables,
    Write,
)
from tests.models.ballots.rules import RULES

ALL_FAULTS = ("late", "late", "late", "crash", "backup", "restore", "trim")
CALL_FAULTS = ("mute", "late", "late", "lost")
RESTORE_FAULTS = ("late", "backup", "restore", "restore")


class Call(msgspec.Struct):
    """A request in flight to one database. A join first fetches the primary's copy."""

    index: int
    request: AcceptorRequest | PrimaryCopy
    response: Any = None
    is_over: bool = False


class Worker:
    """A task of a process, with the calls that it waits for."""

    def __init__(self, proposer: Proposer, plan: Iterator[Any]) -> None:
        self.proposer = proposer
        self.plan: Any = plan
        self.pending: Broadcast | RandomDelay = next(self.plan)
        self.calls = self._calls()
        self.is_over = False

    def _calls(self) -> list[Call]:
        if isinstance(self.pending, RandomDelay):
            return []
        return [Call(index, request) for index, request in self.pending.calls]

    @property
    def responses(self) -> list[Any]:
        return [call.response for call in self.calls]

    def advance(self) -> None:
        responses = None if isinstance(self.pending, RandomDelay) else self.responses
        try:
            self.pending = self.plan.send(responses)
        except StopIteration:
            self.is_over = True
            return
        self.calls = self._calls()


class World:
    """One simulated history; `without` names the rule to disable."""

    def __init__(self, seed: int, without: str = "") -> None:
        self.draw = rng = Random(seed)
        self.without = without
        self.kind = RULES[without].proposer if without else Proposer
        self.acknowledged: History = ()
        """The longest log that was returned to any process."""
        count = rng.choice((3, 3, 3, 5))
        spare = rng.choice((0, 0, 0, 1, 2))
        self.acceptors = [Acceptor("abcdefg"[number], self.has) for number in range(count + spare)]
        self.count = count
        self.late: list[Call] = []
        self.backup: tuple[Acceptor, Tables] | None = None
        self.loss = rng.choice((0.0, 0.05, 0.2, 0.35))
        self.fault_rate = rng.choice((0.0, 0.05, 0.15))
        self.crashes = rng.choice((3, 6))
        self.kinds = rng.choice((ALL_FAULTS, RESTORE_FAULTS))
        self.sleep = rng.choice((0.0, 0.0, 0.7, 0.9))
        self.keeps_copies = False
        self.copies: list[tuple[Acceptor, Tables]] = []
        self.steps: list[tuple[Any, ...]] = []
        """A trace of the events, for debugging."""

    def has(self, rule: str) -> bool:
        return rule != self.without

    def run(self) -> None:
        """Run the history, raising `InvariantViolation` on a contradiction."""
        self._bootstrap()
        self._run_processes()

    def _run_processes(self) -> None:
        rng = self.draw
        proposers = [self.kind(len(self.acceptors)) for _ in range(rng.choice((2, 2, 3)))]
        owners = [*proposers, *(proposer for proposer in proposers if rng.random() < 0.3)]
        writes = rng.choice((1, 2, 4))
        workers = [Worker(proposer, self._workload(proposer, writes)) for proposer in owners]
        awake = workers[0]
        for _ in range(rng.choice((60, 150, 300, 600))):
            workers = [worker for worker in workers if not worker.is_over]
            if not workers:
                return
            if awake.is_over or rng.random() >= self.sleep:
                awake = rng.choice(workers)
            self._step(awake)
            self.copies += [
                (acceptor, acceptor.disk) for acceptor in self.acceptors if self.keeps_copies
            ]
            if rng.random() < self.fault_rate:
                self._inject_fault()

    def _bootstrap(self) -> None:
        """Create the log in the first `count` databases; the others are spares."""
        members = frozenset(acceptor.state.id for acceptor in self.acceptors[: self.count])
        for acceptor in self.acceptors:
            is_member = acceptor.state.id in members
            state = msgspec.structs.replace(acceptor.state, votes=True)
            if is_member:
                state = msgspec.structs.replace(state, members=members, former=members)
            acceptor.tables = acceptor.disk = Tables(state)
        first = self.acceptors[0]
        state = msgspec.structs.replace(first.state, promised=1, ballot=1, is_primary=True)
        first.tables = first.disk = Tables(state)

    # Process behaviour.

    def _workload(self, proposer: Proposer, writes: int) -> Plan[None]:
        rng = self.draw
        for number in range(writes):
            if rng.random() < 0.2:
                yield from self._read(proposer)
            if len(self.acceptors) > self.count and rng.random() < 0.3:
                yield from self._change(proposer)
            if rng.random() < 0.1 and proposer.view is not None:
                yield from proposer.catch_up_all(proposer.view)
            value = None if rng.random() < 0.2 else f"{self.draw.getrandbits(20)}.{number}"
            yield from self._write(proposer, Write(rng.choice("xyz"), value))
        yield from self._read(proposer)

    def _write(self, proposer: Proposer, write: Write) -> Plan[None]:
        for _ in range(6):
            if proposer.view is None:
                yield from proposer.find_view()
            if proposer.view is not None:
                written = yield from proposer.write(proposer.view, (write,))
                if written is not None:
                    return self._acknowledge(written.result[: written.last])

    def _read(self, proposer: Proposer) -> Plan[None]:
        for _ in range(4):
            before = len(self.acknowledged)
            if proposer.view is None:
                yield from proposer.find_view()
            if proposer.view is not None:
                reading = yield from proposer.read(proposer.view, ())
                if reading is not None:
                    return self._acknowledge(reading.result[: reading.last], before)

    def _change(self, proposer: Proposer) -> Plan[None]:
        """Replace a member with a spare database."""
        view, rng = proposer.view, self.draw
        if view is not None:
            others = [
                acceptor.state.id
                for acceptor in self.acceptors
                if acceptor.state.id not in view.members
            ]
            removed = rng.choice(sorted(view.members))
            yield from proposer.find_view((view.members - {removed}) | {rng.choice(others)})

    def _acknowledge(self, log: History, before: int = 0) -> None:
        """Check that a returned log is consistent with all earlier ones, and not stale."""
        short, long = sorted((log, self.acknowledged), key=len)
        if long[: len(short)] != short:
            raise InvariantViolation(f"told {log} after {self.acknowledged}")
        if len(log) < before:
            raise InvariantViolation(f"read {log} when {self.acknowledged[:before]} was known")
        self.acknowledged = long

    # Message delivery and faults.

    def _step(self, worker: Worker) -> None:
        rng = self.draw
        waiting = [call for call in worker.calls if not call.is_over]
        if waiting:
            call = rng.choice(waiting)
            delivery = (
                "done"
                if rng.random() >= self.loss
                else rng.choice(("mute", "late", "late", "lost"))
            )
            self.steps.append((id(worker.proposer), call.index, delivery, call.request))
            if delivery in ("done", "mute"):
                response = self._execute(call)
                if isinstance(response, PrimaryCopy):
                    call.request = response
                    return
                if delivery == "done":
                    call.response = response
                    if isinstance(response, LogPosition):
                        worker.proposer.note_position(response)
            elif delivery == "late":
                self.late.append(Call(call.index, call.request))
            call.is_over = True
        waiting = [call for call in worker.calls if not call.is_over]
        if (
            waiting
            and isinstance(worker.pending, Broadcast)
            and worker.pending.is_enough(worker.responses)
            and rng.random() < 0.5
        ):
            self.late += [Call(call.index, call.request) for call in waiting]
            waiting = []
        if not waiting:
            worker.advance()

    def _execute(self, call: Call) -> Any:
        acceptor = self.acceptors[call.index]
        match call.request:
            case PrimaryCopy():
                return acceptor.join(call.request)
            case JoinBallot(ballot, primary):
                return self.acceptors[primary].copy(ballot)
            case _:
                return acceptor.do(call.request)

    def _inject_fault(self) -> None:
        rng = self.draw
        victim = rng.choice(self.acceptors)
        kind = rng.choice(self.kinds)
        self.steps.append((kind, victim.state.id))
        if kind == "late" and self.late:
            call = self.late.pop(rng.randrange(len(self.late)))
            response = self._execute(call)
            if isinstance(response, PrimaryCopy):
                self.late.append(Call(call.index, response))
        elif kind == "crash" and self.crashes:
            self.crashes -= 1
            victim.crash()
        elif kind == "backup":
            self.backup = victim, victim.disk
        elif kind == "restore" and self.backup and self.crashes and self._is_old(*self.backup):
            self.crashes -= 1
            self.backup[0].crash(self.backup[1])
        elif kind == "trim":
            victim.trim()

    def _is_old(self, owner: Acceptor, backup: Tables) -> bool:
        """Return whether the backup is current, or all other members' notes prove it stale."""
        now, then = owner.state, backup.state
        if (now.promised, now.ballot, now.last) == (then.promised, then.ballot, then.last):
            return True
        others = (
            acceptor.state.notes.get(now.id) for acceptor in self.acceptors if acceptor is not owner
        )
        return all(
            note is not None and (note.ballot, note.last) > (then.ballot, then.last)
            for note in others
        )


class RestoredWorld(World):
    """A history in which all processes stop, and one member is replaced by any older copy.

    The copy may keep its vote, and may be younger than every note. All members respond, though
    slowly, until the next write has succeeded; after that, messages are lost again.
    """

    def run(self) -> None:
        rng = self.draw
        self.kinds = ("late", "late", "crash", "trim")
        self.acceptors = self.acceptors[: self.count]
        self._bootstrap()
        self.keeps_copies = True
        self._run_processes()
        self.keeps_copies = False
        self.late.clear()
        victim, copy = rng.choice(self.copies)
        is_undetectable = rng.random() < 0.5
        if is_undetectable:
            victim.roll_back(copy)
        else:
            victim.crash(copy)
        for acceptor in self.acceptors:
            if rng.random() < 0.2:
                acceptor.crash()
        self._write_without_loss(is_prompt=is_undetectable)
        self._run_processes()

    def _write_without_loss(self, *, is_prompt: bool) -> None:
        """Write with a new process; with `is_prompt`, every member responds in time."""
        proposer, before = self.kind(self.count), len(self.acknowledged)
        worker = Worker(proposer, self._write(proposer, Write("restored", "yes")))
        loss, self.loss = self.loss, 0.0
        while not worker.is_over:
            if (
                is_prompt
                and isinstance(worker.pending, Broadcast)
                and worker.pending.waits_for_stragglers
            ):
                worker.pending = Broadcast(worker.pending.calls)
            self._step(worker)
        self.loss = loss
        if len(self.acknowledged) == before:
            raise InvariantViolation("nothing can be written although all members respond")


def find_violation(seed: int, without: str = "") -> str:
    """Run a history, and return its violation or an empty string."""
    try:
        (RestoredWorld if seed % 3 == 2 else World)(seed, without).run()
    except InvariantViolation as error:
        return str(error)
    return ""


def search(seeds: Sequence[int], without: str = "") -> int | None:
    """Return the first seed whose history has a violation."""
    return next((seed for seed in seeds if find_violation(seed, without)), None)
