"""Step and saga options, their limits and their validation."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import Literal, get_args

import msgspec

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.participant import Participant

from ..core.model import StepMode, StepPolicy
from ..serialization.signature import UndeclaredErrors

MAX_ATTEMPTS = 1000
NETWORK_ATTEMPTS = 8
"""Attempts on network errors before `exhausted="compensate"` applies; they take about a minute."""
DEFAULT_BACKOFF = 0.5
MAX_STEP_SECONDS = 24 * 3600.0
MAX_SAGA_SECONDS = 10 * 365 * 24 * 3600.0
MAX_CONCURRENCY = 1_000_000
MIN_RATE = 0.0001
MAX_RATE = 1_000_000

Exhausted = Literal["compensate", "park"]


class Limit(msgspec.Struct, frozen=True):
    """A limit on the calls of steps. Create it with `Sagas.limit`, which describes its fields."""

    name: str
    concurrency: int | None = None
    per_second: float | None = None

    def __post_init__(self) -> None:
        name: object = self.name
        calls = self.concurrency
        rate = self.per_second
        if not (isinstance(name, str) and re.fullmatch(r"[\w.:-]{1,100}", name)):
            problem = "give a name of 1 to 100 letters, digits and the characters _ . : -"
        elif calls is None and rate is None:
            problem = "it limits nothing: give concurrency, per_second or both"
        elif calls is not None and not (type(calls) is int and 1 <= calls <= MAX_CONCURRENCY):
            problem = f"concurrency is {calls!r}: give an integer from 1 to {MAX_CONCURRENCY}"
        elif rate is not None and not (type(rate) in (int, float) and MIN_RATE <= rate <= MAX_RATE):
            problem = f"per_second is {rate!r}: give a number from {MIN_RATE} to {MAX_RATE}"
        else:
            return
        raise ConfigurationError(f"limit {name!r:.120}: {problem}")


class StepOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `@sagas.step`, which documents them."""

    errors: tuple[type[Exception], ...] = ()
    pivot: bool = False
    retriable: bool = False
    harmless: bool = False
    transactional: bool = False
    barrier: Participant | None = None
    attempts: int | None = None
    exhausted: Exhausted = "park"
    backoff: float = DEFAULT_BACKOFF
    timeout: float | None = None
    compensation_attempts: int | None = None
    limit: Limit | None = None
    limit_key: Callable[..., object] | None = None

    def validate(self, step: str) -> StepOptions:
        """Return self, or raise `ConfigurationError` naming the step, the option and the fix."""

        def reject(reason: str) -> None:
            raise ConfigurationError(f"{step}: {reason}")

        for name in ("pivot", "retriable", "harmless", "transactional"):
            flag = getattr(self, name)
            if not isinstance(flag, bool):
                reject(f"{name} is {flag!r}: give True or False")
        errors: object = self.errors
        if not isinstance(errors, tuple | list):
            reject(f"errors is {errors!r}: give a tuple of exception classes")
        if self.retriable and self.errors:
            reject("a retriable step is retried until it succeeds: no errors= can end it")
        if self.pivot and self.retriable:
            reject(
                "a step is a pivot or retriable: steps that can only succeed come after the pivot"
            )
        if self.pivot and self.harmless:
            reject("a harmless step cannot be a pivot: leave out pivot or harmless")
        if self.transactional and self.barrier is not None:
            reject("transactional commits with the step's record, so it needs no barrier")
        if self.barrier is not None and not isinstance(getattr(self.barrier, "name", None), str):
            reject(f"barrier is {self.barrier!r}: give the participant whose database it is")
        limit: object = self.limit
        if not isinstance(limit, Limit | None):
            reject(f"limit is {self.limit!r}: give the result of sagas.limit(name, ...)")
        if self.limit_key is not None and not (self.limit and callable(self.limit_key)):
            reject(f"limit_key is {self.limit_key!r}: give a function, together with limit=")
        if self._retries_indefinitely and self.attempts is not None:
            kind = "retriable step" if self.retriable else "plain pivot"
            reject(f"a {kind} is repeated until its outcome is known: leave out attempts")
        if self.exhausted not in get_args(Exhausted):
            reject(f"exhausted is {self.exhausted!r:.80}: give 'compensate' or 'park'")
        for name in ("attempts", "compensation_attempts"):
            number = getattr(self, name)
            if number is not None and not (type(number) is int and 1 <= number <= MAX_ATTEMPTS):
                reject(f"{name} is {number!r}: give 1 to {MAX_ATTEMPTS}")
        for name in ("backoff", "timeout"):
            seconds = getattr(self, name)
            if seconds is not None and not is_duration(seconds, MAX_STEP_SECONDS):
                reject(
                    f"{name} is {seconds!r}: give seconds above 0 and up to {MAX_STEP_SECONDS:g}"
                )
        return self

    def with_defaults(self, defaults: StepOptions, specified: Collection[str]) -> StepOptions:
        """Return these options with the applicable defaults for those that were not specified."""
        names = {"attempts", "exhausted", "backoff", "timeout", "compensation_attempts"}
        names -= set(specified)
        if self._retries_indefinitely:
            names.discard("attempts")
        return msgspec.structs.replace(self, **{name: getattr(defaults, name) for name in names})

    @property
    def _retries_indefinitely(self) -> bool:
        return self.retriable or (self.pivot and self._mode is StepMode.PLAIN)

    @property
    def _mode(self) -> StepMode:
        if self.transactional:
            return StepMode.TRANSACTIONAL
        return StepMode.PLAIN if self.barrier is None else StepMode.BARRIER

    def to_policy(self, *, compensatable: bool) -> StepPolicy:
        """Return the options that the journal and the state machine need."""
        attempts = 0 if self._retries_indefinitely else self.attempts or 1
        parks = self.exhausted == "park"
        return StepPolicy(
            mode=self._mode,
            compensatable=compensatable,
            pivot=self.pivot,
            retriable=self.retriable,
            harmless=self.harmless,
            attempts=0 if parks else attempts,
            compensation_attempts=self.compensation_attempts or 0,
            resource="" if self.barrier is None else self.barrier.name,
            parks_after=attempts if parks else 0,
        )


def is_duration(seconds: object, maximum: float) -> bool:
    """Return whether `seconds` is a number above 0 and at most `maximum`."""
    return type(seconds) in (int, float) and 0 < seconds <= maximum  # type: ignore[operator]


def check_undeclared_errors(value: UndeclaredErrors, subject: str) -> UndeclaredErrors:
    """Return the option `undeclared_errors`, or raise `ConfigurationError` if it is invalid."""
    if value not in get_args(UndeclaredErrors):
        raise ConfigurationError(
            f"{subject}: undeclared_errors is {value!r:.80}: give 'compensate' or 'park'"
        )
    return value
