"""Scenarios, the observations of a run, and the comparison of two runs.

A scenario is application code that knows nothing of Syncpoint. It runs in a plain transaction and
in a global one, and the plain run is the expectation. Only a scenario that names a row of the
manual's table may differ, and it states the exact observation instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, NamedTuple

from syncpoint import TransactionAborted
from tests.integration.differential.databases import Database

KINDS = dict.fromkeys(("psycopg", "psycopg_async", "asyncpg", "psycopg2"), "postgresql")
KINDS |= dict.fromkeys(("pymysql", "aiomysql", "asyncmy"), "mysql")
POSTGRESQL, MYSQL = ("postgresql",), ("mysql",)
LAYOUTS = ("one", "two", "log")
"""One database; two, which commit in two phases; two, of which one stores the decision log."""
ABORTED, REJECTED = "raised TransactionAborted", "raised ConfigurationError"


class Difference(Enum):
    """The intended differences. A value is the first cell of its row in the manual's table."""

    COMMIT = "Calls `commit()`"
    ROLLBACK = "Rolls back, or catches a failed statement, without a savepoint"
    FAILED_COMMIT = "Fails at the commit, as with a deferred constraint"
    FAILED_CALLBACK = "Raises in an `on_commit` or `after_commit` callback"
    OUTER_BLOCK = "Calls the function in an open transaction, such as `atomic()`"
    SHARED_CONNECTION = "Uses several sessions or connections of one engine"
    CLOSE = "Closes a session without `commit()`"
    NO_COMMIT = "Returns without calling a session's `commit()`"
    DROPPED_SESSION = "Drops a session without closing it"
    UNSUPPORTED = "Uses `twophase=True` or `invalidate()`"
    AFTER_COMMIT = "Continues after a session's `commit()`"
    OTHER_THREAD = (
        "Uses Django's ORM in another thread, in an asynchronous transaction, or in a suspended one"
    )
    COMMIT_EVENT = "Listens to an engine's `commit` event"
    OTHER_DRIVER = "Calls `connection()` with an engine on asyncpg or psycopg2"
    RESET = "Changes session state through `connection()` or `session()`"
    ROLE = "Changes its role on PostgreSQL 17 or earlier"
    STATEMENT = "Runs DDL on MySQL, or a statement that PostgreSQL cannot prepare"


class Refused(Exception):
    """The application's own exception."""


class Setup(NamedTuple):
    driver: str
    way: str
    layout: str

    @property
    def kind(self) -> str:
        return KINDS[self.driver]

    def __str__(self) -> str:
        return "-".join(self)


@dataclass
class Observation:
    outcomes: list[str] = field(default_factory=list)
    """The result or exception of each transaction."""
    events: list[str] = field(default_factory=list)
    """Listeners, callbacks and other notes, with the changes that were visible outside by then."""
    stored: str = ""
    """The changes that were stored in the end."""
    leaks: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Scenario:
    """Application code, and the setups to which it applies.

    Attributes:
        program: Takes a `Run`, and starts transactions with its `call`.
        only: The drivers or kinds of database, if it does not apply to all.
        raises: Whether a transaction of the plain run raises. This exposes broken scenarios.
        engine: Arguments for `create_engine`.
        instead: The fields of the observation that the intended difference replaces.
        when: Takes the `Run`, and returns whether the intended difference occurs in it.
    """

    name: str
    program: Callable[[Any], object]
    ways: Collection[str]
    only: Collection[str] = ()
    raises: bool = False
    engine: dict[str, Any] = field(default_factory=dict)
    difference: Difference | None = None
    instead: dict[str, Any] = field(default_factory=dict)
    when: Callable[[Any], bool] = bool

    def applies_to(self, setup: Setup) -> bool:
        is_selected = not self.only or setup.driver in self.only or setup.kind in self.only
        return is_selected and setup.way in self.ways


class Scenarios(list[Scenario]):
    """A list with decorators that add to it. Their options are the fields of `Scenario`."""

    def __init__(self, *ways: str) -> None:
        self.ways = ways

    def program(self, *ways: str, **options: Any) -> Callable[[Any], Any]:
        """Add a function that starts its own transactions."""
        return lambda f: self.append(Scenario(f.__name__, f, ways or self.ways, **options)) or f

    def body(self, *ways: str, **options: Any) -> Callable[[Any], Any]:
        """Add a function that is the body of one transaction. It takes the run first."""

        def add(function: Any) -> Any:
            def program(run: Any) -> None:
                run.call(lambda *target: function(run, *target))

            self.append(Scenario(function.__name__, program, ways or self.ways, **options))
            return function

        return add


def distribute(
    scenarios: Sequence[Scenario], setups: Sequence[Setup]
) -> dict[Setup, list[Scenario]]:
    """Give each scenario to the least used of the setups to which it applies, if any."""
    chosen: dict[Setup, list[Scenario]] = {setup: [] for setup in setups}
    for scenario in scenarios:
        if fitting := [each for setup, each in chosen.items() if scenario.applies_to(setup)]:
            min(fitting, key=len).append(scenario)
    return chosen


def differs(difference: Difference, **instead: Any) -> dict[str, Any]:
    """Return the options of a scenario with an intended difference."""
    return {"difference": difference, "instead": instead}


class Run:
    """Runs scenarios, either in plain transactions or in global ones."""

    def __init__(self, setup: Setup, main: Database, audit: Database, *, is_plain: bool) -> None:
        self.setup, self.main, self.audit, self.is_plain = setup, main, audit, is_plain
        self.is_mysql = main.kind == "mysql"
        self.is_audited = not is_plain and setup.layout != "one"

    def opened(self) -> AbstractContextManager[None]:
        """Start the application, with a coordinator unless the run is plain."""
        raise NotImplementedError

    def log_url(self) -> str:
        if self.setup.layout != "log":
            return "memory:"
        return self.audit.url if self.is_mysql else self.main.url

    def observe(self, scenario: Scenario) -> Observation:
        self.main.reset()
        self.audit.reset()
        self.seen, self.commits = Observation(), 0
        with ExitStack() as self.cleanup:
            try:
                scenario.program(self)
            except Exception as error:
                if self.is_plain:
                    raise
                self.seen.events.append(f"outside a transaction: {error!r}")
        self.seen.stored = self.changes()
        self.seen.leaks += [*self.leaks(), *self.main.prepared(), *self.audit.prepared()]
        if self.is_audited and (audited := self.audit.count("audit")) != self.commits:
            self.seen.leaks.append(f"{audited} audit rows after {self.commits} commits")
        return self.seen

    def leaks(self) -> list[str]:
        """Describe what the finished scenario has left open."""
        raise NotImplementedError

    def changes(self) -> str:
        return self.main.changes()

    def note(self, *values: object) -> None:
        """Record an event, with the changes that another connection sees now."""
        visible = self.changes()
        self.seen.events.append(" ".join(map(str, values)) + (visible and f" [{visible}]"))

    @contextmanager
    def recording(self) -> Iterator[list[object]]:
        """Record a transaction's exception, or the result that the block appends."""
        results: list[object] = []
        try:
            yield results
        except Exception as error:
            self.seen.outcomes.append(_Raised(error))
        else:
            self.commits += 1
            self.seen.outcomes.append(repr(results[0]))

    @contextmanager
    def catching(self) -> Iterator[None]:
        """Catch an exception as an application would, and record it."""
        try:
            yield
        except Exception as error:
            self.note("caught", type(error).__name__)


class _Raised(str):
    """An exception's type and text. The text of Syncpoint's own is shown but not compared."""

    def __new__(cls, error: Exception) -> _Raised:
        text = f"raised {type(error).__name__}"
        if not type(error).__module__.startswith("syncpoint"):
            text += ": " + re.sub(r"0x\w+", "0x", str(error).partition("\n")[0])
        elif isinstance(error, TransactionAborted) and error.retryable:
            text += " (retryable)"
        self = super().__new__(cls, text)
        self.error = error
        return self

    def __repr__(self) -> str:
        return f"<{self}>" if ": " in self else f"<{self} | {' '.join(str(self.error).split())}>"


def compare(scenario: Scenario, plain: Observation, run: Run) -> list[str]:
    """Run a scenario, and describe each difference from `plain` that it does not declare."""
    has_raised = any(isinstance(each, _Raised) for each in plain.outcomes)
    assert plain.outcomes and has_raised == scenario.raises, f"{scenario.name} is broken: {plain}"
    assert not plain.leaks, f"{scenario.name} is broken: {plain}"
    is_declared = scenario.difference is not None and scenario.when(run)
    expected = replace(plain, **scenario.instead) if is_declared else plain
    assert (expected != plain) == is_declared, f"{scenario.name} does not differ"
    actual = run.observe(scenario)
    return [
        f"{scenario.name}: {name}\n  expected {value}\n  but got  {getattr(actual, name)}"
        for name, value in vars(expected).items()
        if value != getattr(actual, name)
    ]


def differences(scenarios: Sequence[Scenario], plain: Run, actual: Run) -> list[str]:
    """Run the scenarios both ways, and return the undeclared differences.

    The plain runs end before a coordinator opens, so that it cannot affect them.
    """
    with plain.opened():
        expected = [plain.observe(each) for each in scenarios]
    with actual.opened():
        return [
            f"{actual.setup} {difference}"
            for scenario, observation in zip(scenarios, expected, strict=True)
            for difference in compare(scenario, observation, actual)
        ]
