"""Recognize functions, results and blocks that defer their work beyond their transaction."""

from __future__ import annotations

import asyncio
import contextlib
import dis
import functools
import inspect
from collections.abc import AsyncIterator, Iterator
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, GeneratorType
from typing import Any

from ..errors import usage_error
from ..runtime.callers import find_waiting_task
from ..runtime.frames import get_package, iter_frames
from ..runtime.import_hook import has_class
from .context import SnapshotBlock, request_snapshots


@contextlib.contextmanager
def _sample() -> Iterator[None]:
    yield


@contextlib.asynccontextmanager
async def _async_sample() -> AsyncIterator[None]:
    yield


# contextlib has no public names for its wrappers or their results.
_CONTEXT_MANAGER_CODES = (_sample.__code__, _async_sample.__code__)
CONTEXT_MANAGER_TYPES = (type(_sample()), type(_async_sample()))
DEFERRED_TYPES = frozenset(
    (GeneratorType, AsyncGeneratorType, CoroutineType, *CONTEXT_MANAGER_TYPES)
)
"""The types of the results that hold a function's body which has yet to run."""

_ENTERING_FUNCTIONS = ("__aenter__", "enter_async_context")
_ROLLBACK_MODULE = "syncpoint.coordinator.testing.rollback"

_COLLECTIONS: tuple[Any, ...] = ([], (), set(), {}, {}.values(), {}.items())
_IN_MEMORY_TYPES = {*map(type, _COLLECTIONS), *(type(iter(each)) for each in _COLLECTIONS)}
_IDLE_OPERATIONS = ("NOP", "POP_TOP", "STORE_FAST", "LOAD_CONST", "LOAD_DEREF", "LOAD_FAST")


def is_generator_function(function: object) -> bool:
    """Return True if calling `function` only creates a generator.

    A wrapper around a generator function does not count, because it may consume the generator.
    """
    candidates = (function, type(function).__call__)
    return any(
        inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in candidates
    )


def is_context_manager_function(function: object) -> bool:
    """Return True for the result of `@contextmanager` or `@asynccontextmanager`."""
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__code__", None) in _CONTEXT_MANAGER_CODES


def is_harmless_expression(result: object, *, blocking: bool) -> bool:
    """Return True for a generator expression that cannot hold any of its transaction's work."""
    if not isinstance(result, GeneratorType) or result.gi_code.co_name != "<genexpr>":
        return False
    if not blocking:  # work in that transaction needs `await`
        return True
    source = inspect.getgeneratorlocals(result).get(".0")
    operations = [instruction.opname for instruction in dis.get_instructions(result.gi_code)]
    has_call = any(name.startswith("CALL") and "INTRINSIC" not in name for name in operations)
    return type(source) in _IN_MEMORY_TYPES and operations.count("FOR_ITER") == 1 and not has_call


def check_dependency(frame: FrameType | None, kind: str) -> bool:
    """Return True if a `def` dependency of FastAPI enters a block, and so may yield from it.

    It runs in a copy of the request's context, so the block does not extend to the endpoint.

    Args:
        frame: The frame of the `with` statement, which may be in a helper of the dependency.
        kind: "transaction" or "snapshot".

    Raises:
        TransactionError: The block only yields, so that no work can be inside it.
    """
    generators = []
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        generators.append(frame)
        consumer = frame.f_back
        frame = consumer.f_back if consumer and get_package(consumer) == "contextlib" else None
    if not generators or frame is None or get_package(frame) != "anyio":
        return False
    if all(map(_yields_next, generators)):
        raise usage_error(
            f"the {kind} of a `def` dependency does not extend to its endpoint, whose work would "
            f"run outside it: begin the {kind} in the endpoint, or yield the participant's "
            "`blocking.session()` from the block"
        )
    return True


def check_async_dependency(frame: FrameType | None) -> None:
    """Refuse a block around the `yield` of a dependency that FastAPI ends after its response.

    Args:
        frame: The frame of the `async with` statement, which may be in a helper of the dependency.

    Raises:
        TransactionError: The client would get its response before the commit, even if that fails.
    """
    generators = []
    while frame is not None and get_package(frame) != "fastapi":
        if frame.f_globals.get("__name__") == _ROLLBACK_MODULE:
            return  # it never commits
        is_contextlib = get_package(frame) == "contextlib"
        if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
            if not is_contextlib:
                generators.append(frame)
        elif not (is_contextlib and frame.f_code.co_name in _ENTERING_FUNCTIONS):
            return  # the block is in a function, or around one as its decorator
        frame = frame.f_back
    # FastAPI has no public way to the dependency that it is entering.
    while frame is not None and frame.f_code.co_name != "_solve_generator":
        frame = frame.f_back
    if frame is None or frame.f_back is None:
        return
    if has_class(frame.f_back.f_locals.get("request"), "starlette.websockets", "WebSocket"):
        return  # it has no response
    is_late = getattr(frame.f_locals.get("dependant"), "scope", "function") in (None, "request")
    if is_late and all(_yields_in_block(each.f_code, each.f_lasti) for each in generators):
        raise usage_error(
            f"FastAPI ends the dependency {generators[-1].f_code.co_name}() after its response, so "
            "a client would see success even if the commit failed: declare the dependency with "
            "Depends(..., scope='function'), or put @coordinator.transactional on the endpoint"
        )


@functools.lru_cache(256)
def _yields_in_block(code: CodeType, position: int) -> bool:
    """Return True if the `async with` block that is entered at a position contains a `yield`."""
    bytecode: Any = dis.Bytecode(code)
    instructions = list(bytecode)

    def find_handler(offset: int) -> int | None:
        entries = (each for each in bytecode.exception_entries if each.start <= offset < each.end)
        return next((each.target for each in entries), None)

    # The block's exception handler covers its body, which begins where the `await` has ended.
    ahead = (each for each in instructions if each.offset > position)
    if not any(each.opname == "END_SEND" for each in ahead):
        return False
    block_handler = find_handler(next(ahead).offset)
    for instruction in instructions:
        if instruction.argrepr == "INTRINSIC_ASYNC_GEN_WRAP":
            handler = find_handler(instruction.offset)
            while handler is not None and handler != block_handler:
                handler = find_handler(handler)  # that of the enclosing statement
            if handler is not None:
                return True
    return False


def announce_to_request(block: SnapshotBlock) -> None:
    """Add the block of a `def` dependency to `request_snapshots` in the task of its request."""
    # anyio has no public way from its worker thread to the task that waits for it.
    worker = next(frame for frame in iter_frames() if get_package(frame) == "anyio")
    future = worker.f_locals.get("future")

    def announce(result: asyncio.Future[object]) -> None:
        if (task := find_waiting_task(result)) is not None:
            context = task.get_context()
            others = (each for each in context.get(request_snapshots, ()) if each.is_open)
            context.run(request_snapshots.set, (*others, block))

    if isinstance(future, asyncio.Future):  # its result is set by a later callback
        future.get_loop().call_soon_threadsafe(announce, future)


def _yields_next(frame: FrameType) -> bool:
    """Return True if a generator calls nothing before its next `yield`."""
    for instruction in dis.get_instructions(frame.f_code):
        is_ahead = instruction.offset > frame.f_lasti
        if is_ahead and not instruction.opname.startswith(_IDLE_OPERATIONS):
            return instruction.opname == "YIELD_VALUE"
    return False
