"""The real protocol state machine and log state as numbered, memoized states.

A search state holds only numbers. This module maps numbers to objects and caches every transition,
so the real code runs once per pair of state and input.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

from msgspec import structs

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.events import Action, Decide, Event
from syncpoint.coordinator.log.base import DecisionRecord, LogIdentity
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import LogId, TransactionId, Verdict
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.models.simulation.checkers import Violation

_INFORMATIONAL_SLOTS = ("reason", "retryable", "_heuristic", "_attachment")
_UNORDERED_SLOTS = ("_votes", "_open_requests", "_unfinished")


class Cores:
    """All `TransactionStateMachine` states seen so far, by number."""

    def __init__(self) -> None:
        self.cores: list[TransactionStateMachine] = []
        self._numbers: dict[Hashable, int] = {}
        self._steps: dict[tuple[int, Event], tuple[int, tuple[Action, ...]]] = {}

    def number(self, core: TransactionStateMachine) -> int:
        held: list[Hashable] = [type(core), core.id]
        for slot in TransactionStateMachine.__slots__:
            if slot in _INFORMATIONAL_SLOTS:
                continue
            value = getattr(core, slot)
            if isinstance(value, dict):
                items = value.items()
                value = frozenset(items) if slot in _UNORDERED_SLOTS else tuple(items)
            held.append(value)
        number = self._numbers.setdefault(tuple(held), len(self.cores))
        if number == len(self.cores):
            self.cores.append(core)
        return number

    def step(self, number: int, event: Event) -> tuple[int, tuple[Action, ...]]:
        """Return the state after an event, and the resulting actions."""
        known = self._steps.get((number, event))
        if known is not None:
            return known
        core = copied(self.cores[number])
        try:
            actions = tuple(_in_order(action) for action in core.step(event))
        except ProtocolError as error:
            raise Violation("table", str(error)) from error
        done = self.number(core), actions
        self._steps[number, event] = done
        return done


def _in_order(action: Action) -> Action:
    """Normalize the order of a decision's branches, which is irrelevant."""
    if not isinstance(action, Decide):
        return action
    branches = tuple(sorted(action.decision.branches, key=lambda branch: branch.id))
    decision = structs.replace(action.decision, branches=branches)
    return structs.replace(action, decision=decision)


def copied(core: TransactionStateMachine) -> TransactionStateMachine:
    twin: TransactionStateMachine = type(core).__new__(type(core))
    for slot in TransactionStateMachine.__slots__:
        value = getattr(core, slot)
        setattr(twin, slot, dict(value) if isinstance(value, dict) else value)
    return twin


class View(NamedTuple):
    """The log's view of each transaction of the world, in order."""

    records: tuple[DecisionRecord | None, ...]
    statuses: tuple[str, ...]
    """undecided, commit, abort, forgotten."""
    named: tuple[frozenset[str], ...]
    """The branches listed in the stored record, excluding a last resource."""


class Logs:
    """All `LogState` states seen so far, by number."""

    def __init__(
        self, register: Callable[[LogIdentity], LogState], transactions: tuple[TransactionId, ...]
    ) -> None:
        self.registers: list[LogState] = []
        self.views: list[View] = []
        self._register = register
        self._transactions = transactions
        self._numbers: dict[Hashable, int] = {}
        self._steps: dict[tuple[int, Hashable], tuple[int, Any]] = {}

    def new(self, created_ms: int) -> LogState:
        return self._register(LogIdentity(LogId("10" * 8), created_ms))

    def number(self, register: LogState) -> int:
        held = (
            frozenset(register._records.items()),
            register.horizon,
            frozenset(register._claims.items()),
            frozenset(register._attempts.items()),
            frozenset(register._resources.items()),
        )
        number = self._numbers.setdefault(held, len(self.registers))
        if number == len(self.registers):
            self.registers.append(register)
            self.views.append(self._view(register))
        return number

    def _view(self, register: LogState) -> View:
        readings = [register.read(transaction) for transaction in self._transactions]
        records = tuple(reading.record for reading in readings)
        return View(
            records,
            tuple(
                _status(record, transaction < register.horizon)
                for record, transaction in zip(records, self._transactions, strict=True)
            ),
            tuple(
                frozenset() if record is None else frozenset(b.id for b in record.decision.branches)
                for record in records
            ),
        )

    def step(
        self, number: int, name: Hashable, operation: Callable[[LogState], Any]
    ) -> tuple[int, Any]:
        """Return the log state after an operation, and its result. `name` is the cache key."""
        known = self._steps.get((number, name))
        if known is not None:
            return known
        register = _copied(self.registers[number])
        result = operation(register)
        done = self.number(register), result
        self._steps[number, name] = done
        return done


def _copied(register: LogState) -> LogState:
    twin = copy.copy(register)
    for name, held in vars(register).items():
        if isinstance(held, dict):
            setattr(twin, name, dict(held))
    return twin


def _status(record: DecisionRecord | None, below: bool) -> str:
    if record is None:
        return "forgotten" if below else "undecided"
    verdict = record.answer or record.decision.verdict
    return "undecided" if verdict is Verdict.DELEGATED else str(verdict)
