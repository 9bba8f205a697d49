"""The implementation of `@coordinator.transactional`, including its retries and per-call locks.

The decorator checks once, at definition time, whether the function is a coroutine function. Any
other function runs in a synchronous transaction. If a function returns a generator or a coroutine,
its work has not happened yet, so the transaction aborts instead of committing too early.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Any

import msgspec

from ..engine.engine import TransactionEngine
from ..errors import (
    AlreadyDecided,
    ConfigurationError,
    LockLost,
    TransactionAborted,
    TransactionError,
    invalid_data_error,
)
from ..locks import acquire
from ..locks.lock import AsyncLock, BlockingLock, LockCoordinator
from . import deferred
from .context import (
    Propagation,
    PropagationAction,
    active_transaction,
    ensure_no_running_loop,
    get_current,
    register_decorated,
    resolve_propagation,
    suspend_transaction,
)
from .deferred import DEFERRED_TYPES
from .fingerprint import CallFingerprinter
from .fingerprint_codec import CallFingerprint
from .idempotency import ResultCodec, check_key
from .labels import Labels, check_labels, format_function_name
from .request_arguments import RequestArguments
from .retries import (
    RetryCallbacks,
    backoff_delay,
    is_retryable,
    was_rejected_early,
)
from .routes import ensure_not_routed
from .scope import BlockingTransactionScope, LoopHost, TransactionOptions, TransactionScope
from .transaction import RunningTransaction, as_running

TTL_MARGIN_SECONDS = 5.0
"""Added to the transaction's timeout to get the lock's TTL, so that the lock outlasts it."""


_CommitCallback = Callable[[RunningTransaction], None]

MAX_ATTEMPTS = 100
_CAN_BEGIN = (Propagation.REQUIRED, Propagation.REQUIRES_NEW)
_ALWAYS_TRANSACTIONAL = (*_CAN_BEGIN, Propagation.MANDATORY)
_CONTEXT_MANAGER_FIX = (
    "decorate the function that has the `with` statement, or put the context manager's body in a "
    "block of coordinator.transaction() or coordinator.blocking.transaction()"
)
_TASK_FUNCTION_ATTRIBUTES = {
    "celery": "run",
    "click": "callback",
    "dramatiq": "fn",
    "taskiq": "original_func",
}
"""For each library, the attribute in which its task or command objects store their function."""


class TransactionalOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of the decorator. `timeout` is in seconds."""

    timeout: float
    propagation: Propagation = Propagation.REQUIRED
    attempts: int = 1
    key: Callable[..., str] | None = None
    record_result: bool = False
    not_compared: Collection[str] = ()
    locking: CallLocks | None = None
    name: str = ""
    labels: Mapping[str, str] | Callable[..., Labels] | None = None

    def validate(self) -> TransactionalOptions:
        """Return self, or raise `ConfigurationError` that names the invalid argument."""
        attempts = self.attempts
        if not isinstance(attempts, int) or not 1 <= attempts <= MAX_ATTEMPTS:
            raise ConfigurationError(f"attempts is {attempts!r}: give 1 to {MAX_ATTEMPTS}")
        if self.key is not None and not callable(self.key):
            raise ConfigurationError(
                f"idempotency_key is {self.key!r}: give a function that gets the call's arguments "
                "and returns the key"
            )
        if self.key is not None and self.propagation not in _CAN_BEGIN:
            raise ConfigurationError(
                "idempotency_key needs a transaction of its own, which the propagation "
                f"'{self.propagation}' never begins: leave one of them out"
            )
        if self.locking is not None and not callable(self.locking.names):
            raise ConfigurationError(
                f"lock is {self.locking.names!r}: give a function that gets the call's arguments "
                "and returns the name, such as lambda order: f'stock/{order.sku}'"
            )
        if self.locking is not None and self.propagation not in _CAN_BEGIN:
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


def decorate[F: Callable[..., Any]](
    function: F,
    config: TransactionalOptions,
    engine: Callable[[], TransactionEngine],
    host: LoopHost,
) -> F:
    """Return a transactional wrapper of the same kind and signature as `function`."""
    if isinstance(function, staticmethod | classmethod):
        inner = decorate(function.__func__, config, engine, host)
        return type(function)(inner)
    if (attribute := _get_task_attribute(function)) is not None:
        inner = decorate(getattr(function, attribute), config, engine, host)
        setattr(function, attribute, inner)  # keep the task object, which workers look up
        return function
    ensure_decoratable(function)
    if config.propagation in _ALWAYS_TRANSACTIONAL:
        ensure_not_routed(function)
        register_decorated(function)
    body = _TransactionalFunction(function, config)
    if is_coroutine_function(function):
        return _wrap_async(function, body, engine)
    return _wrap_sync(function, body, host)


def _wrap_async[F: Callable[..., Any]](
    function: F, body: _TransactionalFunction, engine: Callable[[], TransactionEngine]
) -> F:
    async def run_once(
        action: PropagationAction,
        options: TransactionOptions,
        args: Any,
        kwargs: Any,
        carried: RetryCallbacks,
        on_commit: _CommitCallback | None = None,
    ) -> Any:
        # Entered explicitly, because an `AlreadyDecided` from the body is about another call.
        scope = TransactionScope(engine, options, action)
        try:
            transaction = as_running(await scope.__aenter__())
        except AlreadyDecided as decided:
            return body.get_recorded_result(decided, options.fingerprint)
        try:
            if action is PropagationAction.BEGIN:
                await transaction.retry.begin_attempt(carried)
            result = await function(*args, **kwargs)
            if type(result) in DEFERRED_TYPES:
                body.check_async_result(result, action)
            if body.results is not None:
                transaction.contents.attach(body.results.encode(result))
        except BaseException as error:
            await scope.__aexit__(type(error), error, error.__traceback__)
            raise
        await scope.__aexit__(None, None, None)
        if on_commit is not None:
            on_commit(transaction)
        return result

    async def run_with_locks(
        action: PropagationAction,
        options: TransactionOptions,
        args: Any,
        kwargs: Any,
        carried: RetryCallbacks,
    ) -> Any:
        locking = body.get_locks_to_acquire(action, args, kwargs)
        if locking is None:
            return await run_once(action, options, args, kwargs, carried)
        with _note_commit_if_interrupted() as on_commit:
            async with locking.hold(options.timeout, args, kwargs):
                return await run_once(action, options, args, kwargs, carried, on_commit)

    run = run_once if body.config.locking is None else run_with_locks

    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        action = resolve_propagation(body.config.propagation, body.name, active_transaction())
        if action is PropagationAction.NO_TRANSACTION:
            with _suspend_for(body.config.propagation):
                return await function(*args, **kwargs)
        options = body.constant_options or body.options_for_call(args, kwargs)
        if action in body.plain_actions:
            async with TransactionScope(engine, options, action):
                result = await function(*args, **kwargs)
                if type(result) in DEFERRED_TYPES:
                    body.check_async_result(result, action)
                return result
        carried: RetryCallbacks = []
        request = body.track_request(args, kwargs)
        started = time.time()
        attempt = 1
        while True:
            try:
                return await run(action, options, args, kwargs, carried)
            except Exception as error:
                if not body.may_retry(action, attempt, error):
                    raise
            if request is not None:
                request.restore()
            options = body.options_for_retry(options, started)
            await asyncio.sleep(backoff_delay(attempt))
            attempt += 1

    return wrapper  # type: ignore[return-value]


def _wrap_sync[F: Callable[..., Any]](
    function: F, body: _TransactionalFunction, host: LoopHost
) -> F:
    operation = f"{body.name} is not a coroutine function, so its transaction"
    hint = body.hint

    def call(action: PropagationAction, args: Any, kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        if result is not None:
            body.check_sync_result(result, action)
        return result

    def run_once(
        action: PropagationAction,
        options: TransactionOptions,
        args: Any,
        kwargs: Any,
        on_commit: _CommitCallback | None = None,
    ) -> Any:
        scope = BlockingTransactionScope(host, options)
        try:
            transaction = as_running(scope.__enter__())
        except AlreadyDecided as decided:
            return body.get_recorded_result(decided, options.fingerprint)
        try:
            result = call(action, args, kwargs)
            if body.results is not None:
                transaction.contents.attach(body.results.encode(result))
        except BaseException as error:
            scope.__exit__(type(error), error, error.__traceback__)
            raise
        scope.__exit__(None, None, None)
        if on_commit is not None:
            on_commit(transaction)
        return result

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        action = resolve_propagation(body.config.propagation, body.name, active_transaction())
        if action is PropagationAction.NO_TRANSACTION:
            with _suspend_for(body.config.propagation):
                return call(action, args, kwargs)
        ensure_no_running_loop(operation, hint)
        options = body.constant_options or body.options_for_call(args, kwargs)
        if action in body.plain_actions:
            with BlockingTransactionScope(host, options):
                return call(action, args, kwargs)
        request = body.track_request(args, kwargs)
        started = time.time()
        attempt = 1
        while True:
            try:
                locking = body.get_locks_to_acquire(action, args, kwargs)
                if locking is None:
                    return run_once(action, options, args, kwargs)
                with (
                    _note_commit_if_interrupted() as on_commit,
                    locking.hold_blocking(options.timeout, args, kwargs),
                ):
                    return run_once(action, options, args, kwargs, on_commit)
            except Exception as error:
                if not body.may_retry(action, attempt, error):
                    raise
            if request is not None:
                request.restore()
            options = body.options_for_retry(options, started)
            time.sleep(backoff_delay(attempt))
            attempt += 1

    return wrapper  # type: ignore[return-value]


def _suspend_for(propagation: Propagation) -> AbstractContextManager[None]:
    """Suspend the current transaction, unless that would hide a write that has outlived it."""
    inherited = get_current()
    if propagation is Propagation.SUPPORTS and inherited is not None and inherited.tasks.has_failed:
        return nullcontext()
    return suspend_transaction()


@contextmanager
def _note_commit_if_interrupted() -> Iterator[_CommitCallback]:
    """Tell a caller that is interrupted while it releases its locks that the call has committed."""
    committed: list[RunningTransaction] = []
    try:
        yield committed.append
    except BaseException as error:
        if committed and not isinstance(error, Exception):
            committed[0].note_interruption(error)
        raise


class _TransactionalFunction:
    """The state of one decorated function, and the rules that both kinds of wrapper follow."""

    def __init__(self, function: Callable[..., Any], config: TransactionalOptions) -> None:
        self.name = f"{get_function_name(function)}()"
        self.config = config
        self.display_name = config.name or format_function_name(get_function_name(function))
        self.results = ResultCodec(function, self.name) if config.record_result else None
        self.fingerprinter = (
            CallFingerprinter(function, self.name, config.not_compared) if config.key else None
        )
        is_constant = config.key is None and not callable(config.labels)
        self.constant_options = self.options_for_call((), {}) if is_constant else None
        """The options of every call, unless they depend on its arguments."""
        self.plain_actions: list[PropagationAction] = []
        """The actions for which a call is only a block, without a key, a lock or a retry."""
        if config.key is None and config.locking is None:
            self.plain_actions.append(PropagationAction.JOIN)
            if config.attempts == 1:
                self.plain_actions.append(PropagationAction.BEGIN)

    @property
    def hint(self) -> str:
        return (
            f"write `async def`, or let the other decorator of {self.name} return a coroutine "
            "function"
        )

    def options_for_call(self, args: Any, kwargs: Any) -> TransactionOptions:
        config = self.config
        key = fingerprint = None
        if config.key is not None and self.fingerprinter is not None:
            key = check_key(config.key(*args, **kwargs))
            fingerprint = self.fingerprinter.fingerprint(key, args, kwargs)
        labels = config.labels
        return TransactionOptions(
            timeout=config.timeout,
            propagation=config.propagation,
            key=key,
            fingerprint=fingerprint,
            description=self.name,
            name=self.display_name,
            labels=check_labels(labels(*args, **kwargs)) if callable(labels) else labels,
        )

    def track_request(self, args: Any, kwargs: Any) -> RequestArguments | None:
        """Return the arguments to restore before a retry, or None if there can be none."""
        if self.config.attempts == 1:
            return None
        return RequestArguments((*args, *kwargs.values()))

    def options_for_retry(self, options: TransactionOptions, started: float) -> TransactionOptions:
        # A deadlock aborts its youngest transaction, so a retry keeps its age.
        return msgspec.structs.replace(options, first_started=started)

    def get_locks_to_acquire(
        self, action: PropagationAction, args: Any, kwargs: Any
    ) -> CallLocks | None:
        """Return the locks that a call must acquire. A call that joins must already hold them."""
        locking = self.config.locking
        if locking is not None and action is PropagationAction.JOIN:
            locking.ensure_held_by_outer(self.name, args, kwargs)
            return None
        return locking

    def may_retry(self, action: PropagationAction, attempt: int, error: Exception) -> bool:
        """Return True if the call should run again after its attempt raised `error`."""
        if action is PropagationAction.JOIN:  # the error has made the transaction rollback-only
            return False
        if was_rejected_early(error):
            return False
        return attempt < self.config.attempts and is_retryable(error)

    def get_recorded_result(
        self, decided: AlreadyDecided, fingerprint: CallFingerprint | None
    ) -> Any:
        """Return the result recorded by the key's commit, or raise `decided` if there is none.

        Raises:
            ConfigurationError: The key was used by another function or for a different request.
        """
        if self.fingerprinter is not None and fingerprint is not None:
            self.fingerprinter.ensure_same_request(decided, fingerprint)
        if self.results is None or not decided.attachment:
            raise decided
        if not self.results.matches_function(decided.attachment):
            raise invalid_data_error(
                f"{self.name} was called with idempotency key {decided.key!r}, under which another "
                f"function has committed transaction {decided.transaction_id}, or this one when it "
                "had another name: begin each key with the name of the operation"
            ) from decided
        return self.results.decode(decided.attachment)

    def check_async_result(self, result: object, action: PropagationAction) -> None:
        """Raise `ConfigurationError` unless one of the `DEFERRED_TYPES` may be returned."""
        # The caller of a function that has joined can still run the work in the transaction.
        if action is PropagationAction.BEGIN:
            self._reject_deferred(result, blocking=False)

    def check_sync_result(self, result: object, action: PropagationAction) -> None:
        """Raise `ConfigurationError` if the function returned work that has yet to run."""
        if type(result) in deferred.CONTEXT_MANAGER_TYPES and action is not PropagationAction.BEGIN:
            return
        if type(result) in DEFERRED_TYPES or inspect.isawaitable(result):
            self._reject_deferred(result, blocking=True)

    def _reject_deferred(self, result: object, *, blocking: bool) -> None:
        if deferred.is_harmless_expression(result, blocking=blocking):
            return
        kind = type(result).__name__
        if type(result) in deferred.CONTEXT_MANAGER_TYPES:
            kind = "a context manager"
            fix = _CONTEXT_MANAGER_FIX
        elif inspect.isawaitable(result):
            fix = self.hint if blocking else "await it in the function"
        else:
            fix = "return a list, or decorate the function that consumes it"
        if inspect.iscoroutine(result) or inspect.isgenerator(result):
            result.close()
        raise ConfigurationError(
            f"{self.name} returned {kind}, so its work had not happened yet when its transaction "
            f"was to commit: {fix}"
        )


class CallLocks(msgspec.Struct, frozen=True):
    """The locks of a transactional function. `names` maps a call's arguments to lock names."""

    coordinator: LockCoordinator
    names: Callable[..., str | Sequence[str]]

    @asynccontextmanager
    async def hold(self, seconds: float, args: Any, kwargs: Any) -> AsyncIterator[None]:
        """Hold the call's locks for a block that may take `seconds`, waiting as long for them.

        Raises:
            LockTimeout: The locks were not acquired in time.
            TransactionAborted: A lock was lost during the block. Retryable.
        """
        with _abort_if_lock_lost():
            async with AsyncLock(self.coordinator, *self._lock_arguments(seconds, args, kwargs)):
                yield

    @contextmanager
    def hold_blocking(self, seconds: float, args: Any, kwargs: Any) -> Iterator[None]:
        """Hold the call's locks as `hold` does, in a thread."""
        with (
            _abort_if_lock_lost(),
            BlockingLock(self.coordinator, *self._lock_arguments(seconds, args, kwargs)),
        ):
            yield

    def _lock_arguments(self, seconds: float, args: Any, kwargs: Any) -> tuple[Any, ...]:
        return self._resolve_names(args, kwargs), seconds + TTL_MARGIN_SECONDS, seconds, True

    def _resolve_names(self, args: Any, kwargs: Any) -> Sequence[str]:
        names = self.names(*args, **kwargs)
        return acquire.check_names([names] if isinstance(names, str) else list(names))

    def ensure_held_by_outer(self, caller: str, args: Any, kwargs: Any) -> None:
        """Raise `TransactionError` unless the transaction being joined holds the call's locks.

        Locks acquired now would be released before its commit.
        """
        outer = active_transaction()
        held = outer.driver.locks if outer is not None else ()
        if missing := set(self._resolve_names(args, kwargs)).difference(held):
            raise TransactionError(
                f"{caller} needs the lock {min(missing)!r} around its transaction, but one "
                "is running "
                "without it: name it at the outer function, or call this one outside, or with "
                "propagation='requires_new'"
            )


@contextmanager
def _abort_if_lock_lost() -> Iterator[None]:
    """Turn `LockLost` into a retryable abort, since a retry acquires the lock again."""
    try:
        yield
    except LockLost as lost:
        raise TransactionAborted(str(lost), retryable=True) from lost


def get_function_name(function: Callable[..., Any]) -> str:
    """Return a function's name for messages. It is the same in every process."""
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__qualname__", type(function).__qualname__)


def _get_task_attribute(function: object) -> str | None:
    if inspect.isroutine(function):
        return None
    packages = (name.__module__.partition(".")[0] for name in type(function).__mro__)
    return next(
        (_TASK_FUNCTION_ATTRIBUTES[name] for name in packages if name in _TASK_FUNCTION_ATTRIBUTES),
        None,
    )


def is_coroutine_function(function: Callable[..., Any]) -> bool:
    if inspect.iscoroutinefunction(function):
        return True
    return inspect.iscoroutinefunction(type(function).__call__)


def ensure_decoratable(function: Any) -> None:
    name = get_function_name(function)
    if deferred.is_context_manager_function(function):
        raise ConfigurationError(
            f"{name} is a context manager, whose body runs only in its caller's `with` statement: "
            f"{_CONTEXT_MANAGER_FIX}"
        )
    if deferred.is_generator_function(function):
        raise ConfigurationError(
            f"{name} is a generator function, whose body runs while its caller takes values: "
            "decorate the function that consumes it"
        )
    if inspect.isclass(function):
        raise ConfigurationError(f"{name} is a class: decorate its methods")
    if not callable(function):
        hint = f", and write timeout={function}" if isinstance(function, int | float) else ""
        raise ConfigurationError(f"{function!r} cannot be called: decorate a function{hint}")
