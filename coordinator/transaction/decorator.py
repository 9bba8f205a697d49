"""The implementation of `@coordinator.transactional`.

The decorator checks once, at definition time, whether the function is a coroutine function. Any
other function runs in a synchronous transaction. If it then returns an awaitable or a generator,
its work has not happened yet, so the transaction aborts instead of committing too early.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import random
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, TypeVar

import msgspec

from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.errors import (
    AlreadyDecided,
    ConfigurationError,
    HeuristicOutcome,
    OutcomeUnknown,
    TransactionAborted,
)
from syncpoint.coordinator.transaction.asked import Asked
from syncpoint.coordinator.transaction.context import (
    outside,
    refuse_on_a_running_loop,
    remember_decorated,
)
from syncpoint.coordinator.transaction.keys import check_key
from syncpoint.coordinator.transaction.locking import Locking
from syncpoint.coordinator.transaction.propagation import Place, Propagation, place_of
from syncpoint.coordinator.transaction.repeats import Repeats
from syncpoint.coordinator.transaction.results import Results
from syncpoint.coordinator.transaction.scope import BlockingScope, LoopHost, Options, Scope

F = TypeVar("F", bound=Callable[..., Any])

RETRYABLE_SQLSTATES = ("40001", "40P01")
_REPLANS = "RevalidateCachedQuery"
"""The PostgreSQL function that rejects a prepared statement after its tables were altered. The
SQLSTATE alone is too broad: it covers every unsupported feature.
"""
PAUSE_SECONDS_FIRST = 0.05
PAUSE_SECONDS_MOST = 2.0
ATTEMPTS_MOST = 100
_OF_ITS_OWN = (Propagation.REQUIRED, Propagation.REQUIRES_NEW)
_ALWAYS_IN_ONE = (*_OF_ITS_OWN, Propagation.MANDATORY)
_KEPT_AS = {"celery": "run", "click": "callback", "dramatiq": "fn", "taskiq": "original_func"}
"""For each library, the attribute in which its task or command objects store their function."""


class How(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of the decorator. `timeout` is in seconds."""

    timeout: float
    propagation: Propagation = Propagation.REQUIRED
    attempts: int = 1
    key: Callable[..., str] | None = None
    record_result: bool = False
    not_compared: Collection[str] = ()
    locking: Locking | None = None

    def validate(self) -> How:
        """Return self, or raise `ConfigurationError` that names the invalid argument."""
        attempts = self.attempts
        if not isinstance(attempts, int) or not 1 <= attempts <= ATTEMPTS_MOST:
            raise ConfigurationError(f"attempts is {attempts!r}: give 1 to {ATTEMPTS_MOST}")
        if self.key is not None and not callable(self.key):
            raise ConfigurationError(
                f"idempotency_key is {self.key!r}: give a function that gets the call's arguments "
                "and returns the key"
            )
        if self.key is not None and self.propagation not in _OF_ITS_OWN:
            raise ConfigurationError(
                "idempotency_key needs a transaction of its own, which the propagation "
                f"'{self.propagation}' never begins: leave one of them out"
            )
        if self.locking is not None and not callable(self.locking.names):
            raise ConfigurationError(
                f"lock is {self.locking.names!r}: give a function that gets the call's arguments "
                "and returns the name, such as lambda order: f'stock/{order.sku}'"
            )
        if self.locking is not None and self.propagation not in _OF_ITS_OWN:
            raise ConfigurationError(
                f"a lock belongs around a transaction, which the propagation '{self.propagation}' "
                "never begins: leave one of them out"
            )
        if self.record_result and self.key is None:
            raise ConfigurationError("record_result keeps a result under a key: give a key too")
        names = self.not_compared
        if isinstance(names, str) or not isinstance(names, Collection):
            raise ConfigurationError(f"not_compared is {names!r}: give a list of parameters' names")
        if names and self.key is None:
            raise ConfigurationError("not_compared is about calls under one key: give a key too")
        return self


def decorate(function: F, config: How, engine: Callable[[], Engine], host: LoopHost) -> F:
    """Return a transactional wrapper of the same kind and signature as `function`."""
    if isinstance(function, staticmethod | classmethod):
        inner = decorate(function.__func__, config, engine, host)
        return type(function)(inner)
    if (attribute := _kept_as(function)) is not None:
        inner = decorate(getattr(function, attribute), config, engine, host)
        setattr(function, attribute, inner)  # keep the task object, which workers look up
        return function
    refuse_what_has_no_body(function)
    if config.propagation in _ALWAYS_IN_ONE:
        remember_decorated(function)
    body = _Body(function, config)
    if is_coroutine_function(function):
        return _asynchronous(function, body, engine)
    return _synchronous(function, body, host)


def _asynchronous(function: F, body: _Body, engine: Callable[[], Engine]) -> F:
    async def run_once(options: Options, args: Any, kwargs: Any) -> Any:
        scope = Scope(engine, options)
        try:
            transaction = await scope.__aenter__()
        except AlreadyDecided as decided:
            return body.first_result(decided, options.asked)
        try:
            result = await function(*args, **kwargs)
            if options.key is not None and body.results is not None:
                transaction.attach(body.results.encode(result))
        except BaseException as error:
            await scope.__aexit__(type(error), error, error.__traceback__)
            raise
        await scope.__aexit__(None, None, None)
        return result

    async def run_with_locks(action: Place, options: Options, args: Any, kwargs: Any) -> Any:
        locking = body.how.locking
        if locking is None:
            return await run_once(options, args, kwargs)
        if action is Place.JOINS:
            locking.refuse_to_join(body.name, args, kwargs)
            return await run_once(options, args, kwargs)
        async with locking.around(options.timeout, args, kwargs):
            return await run_once(options, args, kwargs)

    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        action = place_of(body.how.propagation, body.name)
        if action is Place.WITHOUT:
            with outside():
                return await function(*args, **kwargs)
        options = body.options(args, kwargs)
        attempts = body.how.attempts if action is Place.BEGINS else 1
        for attempt in range(1, attempts):
            try:
                return await run_with_locks(action, options, args, kwargs)
            except Exception as error:
                if not another_attempt_may_help(error):
                    raise
            await asyncio.sleep(pause_before(attempt))
        return await run_with_locks(action, options, args, kwargs)

    return wrapper  # type: ignore[return-value]


def _synchronous(function: F, body: _Body, host: LoopHost) -> F:
    def call(args: Any, kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        body.refuse_unfinished(result)
        return result

    def run_once(options: Options, args: Any, kwargs: Any) -> Any:
        scope = BlockingScope(host, options)
        try:
            transaction = scope.__enter__()
        except AlreadyDecided as decided:
            return body.first_result(decided, options.asked)
        try:
            result = call(args, kwargs)
            if options.key is not None and body.results is not None:
                transaction.attach(body.results.encode(result))
        except BaseException as error:
            scope.__exit__(type(error), error, error.__traceback__)
            raise
        scope.__exit__(None, None, None)
        return result

    def run_with_locks(action: Place, options: Options, args: Any, kwargs: Any) -> Any:
        locking = body.how.locking
        if locking is None:
            return run_once(options, args, kwargs)
        if action is Place.JOINS:
            locking.refuse_to_join(body.name, args, kwargs)
            return run_once(options, args, kwargs)
        with locking.around_blocking(options.timeout, args, kwargs):
            return run_once(options, args, kwargs)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        action = place_of(body.how.propagation, body.name)
        if action is Place.WITHOUT:
            with outside():
                return call(args, kwargs)
        refuse_on_a_running_loop(
            f"{body.name} is not a coroutine function, so its transaction", hint=body.hint
        )
        options = body.options(args, kwargs)
        attempts = body.how.attempts if action is Place.BEGINS else 1
        for attempt in range(1, attempts):
            try:
                return run_with_locks(action, options, args, kwargs)
            except Exception as error:
                if not another_attempt_may_help(error):
                    raise
            time.sleep(pause_before(attempt))
        return run_with_locks(action, options, args, kwargs)

    return wrapper  # type: ignore[return-value]


class _Body:
    """The state shared by all calls of one decorated function."""

    def __init__(self, function: Callable[..., Any], config: How) -> None:
        self.name = f"{name_of(function)}()"
        self.how = config
        self.results = Results(function, self.name) if config.record_result else None
        self.repeats = Repeats(function, self.name, config.not_compared) if config.key else None

    @property
    def hint(self) -> str:
        return (
            f"write `async def`, or let the other decorator of {self.name} return a coroutine "
            "function"
        )

    def options(self, args: Any, kwargs: Any) -> Options:
        config = self.how
        key = fingerprint = None
        if config.key is not None and self.repeats is not None:
            fingerprint = self.repeats.asked(
                key := check_key(config.key(*args, **kwargs)), args, kwargs
            )
        return Options(
            timeout=config.timeout,
            propagation=config.propagation,
            key=key,
            asked=fingerprint,
            what=self.name,
        )

    def first_result(self, decided: AlreadyDecided, fingerprint: Asked | None) -> Any:
        """Return the result recorded by the key's commit, or raise `decided` if there is none.

        Raises:
            ConfigurationError: The key was used by another function or for a different request.
        """
        if self.repeats is not None and fingerprint is not None:
            self.repeats.refuse_another(decided, fingerprint)
        if self.results is None or not decided.attachment:
            raise decided
        if not self.results.may_be_in(decided.attachment):
            raise ConfigurationError(
                f"{self.name} was called with idempotency key {decided.key!r}, under which another "
                f"function has committed transaction {decided.transaction_id}, or this one when it "
                "had another name: begin each key with the name of the operation"
            ) from decided
        return self.results.decode(decided.attachment)

    def refuse_unfinished(self, result: object) -> None:
        """Raise `ConfigurationError` if the function returned an awaitable or a generator."""
        if inspect.iscoroutine(result) or inspect.isgenerator(result):
            result.close()
        elif not (inspect.isawaitable(result) or inspect.isasyncgen(result)):
            return
        raise ConfigurationError(
            f"{self.name} returned {type(result).__name__}, so its work had not happened yet when "
            f"its transaction was to commit: {self.hint}"
        )


def another_attempt_may_help(error: BaseException) -> bool:
    """Return True if running the function again may succeed. False if the outcome is unknown."""
    if isinstance(error, OutcomeUnknown | HeuristicOutcome | AlreadyDecided):
        return False
    if isinstance(error, TransactionAborted) and error.retryable:
        return True
    return any(
        getattr(cause, "sqlstate", None) in RETRYABLE_SQLSTATES or is_outdated(cause)
        for cause in causes(error)
    )


def is_outdated(error: BaseException) -> bool:
    """Return True if a prepared statement predates a schema change and must be prepared again."""
    return getattr(getattr(error, "diag", None), "source_function", None) == _REPLANS


def pause_before(attempt: int) -> float:
    """Return the seconds to wait before a retry, with full jitter (AWS, "Exponential Backoff")."""
    ceiling: float = min(PAUSE_SECONDS_FIRST * 2**attempt, PAUSE_SECONDS_MOST)
    return random.uniform(0.0, ceiling)


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all its causes, including group members and DBAPI errors."""
    seen: set[int] = set()
    pending: list[BaseException | None] = [error]
    while pending:
        cause = pending.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        pending += [cause.__cause__, cause.__context__]
        original = getattr(cause, "orig", None)  # SQLAlchemy keeps the driver's error there
        pending.append(original if isinstance(original, BaseException) else None)
        if isinstance(cause, BaseExceptionGroup):
            pending += cause.exceptions


def name_of(function: Callable[..., Any]) -> str:
    """Return a function's name for messages. It is the same in every process."""
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__qualname__", type(function).__qualname__)


def _kept_as(function: object) -> str | None:
    if inspect.isroutine(function):
        return None
    packages = (name.__module__.partition(".")[0] for name in type(function).__mro__)
    return next((_KEPT_AS[name] for name in packages if name in _KEPT_AS), None)


def is_coroutine_function(function: Callable[..., Any]) -> bool:
    if inspect.iscoroutinefunction(function):
        return True
    return inspect.iscoroutinefunction(type(function).__call__)


def refuse_what_has_no_body(function: Any) -> None:
    name = name_of(function)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(
            f"{name} is a generator function, whose body runs while its caller takes values: "
            "decorate the function that consumes it"
        )
    if inspect.isclass(function):
        raise ConfigurationError(f"{name} is a class: decorate its methods")
    if not callable(function):
        hint = f", and write timeout={function}" if isinstance(function, int | float) else ""
        raise ConfigurationError(f"{function!r} cannot be called: decorate a function{hint}")
