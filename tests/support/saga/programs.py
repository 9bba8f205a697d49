"""Saga functions as data, so that Hypothesis can generate them: one saga interprets a program.

Its behaviour depends on the order of all earlier responses: each step receives the number of
responses so far, and the saga returns the whole trail.
"""

from __future__ import annotations

import asyncio

import msgspec
from hypothesis import strategies as st

from syncpoint.saga.definition.step import Unknown
from tests.support.saga.manual_run import new_sagas

sagas = new_sagas()


class Refusal(Exception):
    """The declared error of the steps."""


class Node(msgspec.Struct, tag=True, frozen=True):
    """A part of a program."""


class Call(Node, frozen=True):
    step: str
    name: str


class Pause(Node, frozen=True):
    seconds: int


class Sequence(Node, frozen=True):
    parts: tuple[Program, ...]
    times: int = 1


class Gather(Node, frozen=True):
    parts: tuple[Program, ...]


class Group(Node, frozen=True):
    parts: tuple[Program, ...]


class First(Node, frozen=True):
    """`asyncio.wait` for the first of them; the others are cancelled."""

    parts: tuple[Program, ...]


class Completed(Node, frozen=True):
    """`asyncio.as_completed`."""

    parts: tuple[Program, ...]


class Within(Node, frozen=True):
    """`asyncio.timeout`."""

    seconds: int
    part: Program


class Attempt(Node, frozen=True):
    """`try`, and `otherwise` after an exception."""

    part: Program
    otherwise: Program


Program = Call | Pause | Sequence | Gather | Group | First | Completed | Within | Attempt


@sagas.step(errors=(Refusal,), harmless=True)
async def plain(name: str, before: int) -> str:
    return name


@sagas.step(retriable=True, harmless=True)
async def lasting(name: str, before: int) -> str:
    return name


@sagas.step(errors=(Refusal,))
async def booked(name: str, before: int) -> str:
    return name


@booked.compensation
async def undo(result: str | Unknown, name: str, before: int) -> None: ...


@sagas.saga(errors=(Refusal,))
async def perform(program: Program) -> list[str]:
    """Run the program, and return all responses in order."""
    trail: list[str] = []

    async def go(part: Program) -> None:
        match part:
            case Call(step, name):
                trail.append(await sagas._registry.steps[step](name, len(trail)))
            case Pause(seconds):
                await asyncio.sleep(seconds)  # timing: a saga timer under test
                trail.append(f"{asyncio.get_running_loop().time():.3f}")
            case Sequence(parts, times):
                for child in parts * times:
                    await go(child)
            case Gather(parts):
                await asyncio.gather(*map(go, parts))
            case Group(parts):
                async with asyncio.TaskGroup() as group:
                    for child in parts:
                        group.create_task(go(child))
            case First(parts):
                tasks = [asyncio.create_task(go(child)) for child in parts]
                done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in pending:
                    task.cancel()
                trail.append(f"{len(done)} of {len(parts)}")
                await asyncio.gather(*tasks)
            case Completed(parts):
                for one in asyncio.as_completed([go(child) for child in parts]):
                    await one
                    trail.append("one")
            case Within(seconds, inner):
                async with asyncio.timeout(seconds):
                    await go(inner)
            case Attempt(inner, otherwise):
                try:
                    await go(inner)
                except Exception as error:
                    trail.append(type(error).__name__)
                    await go(otherwise)

    try:
        await go(program)
    except asyncio.CancelledError:  # `First` awaits the tasks that it has cancelled
        raise Refusal from None
    return trail


def programs() -> st.SearchStrategy[Program]:
    """Any program of up to some twenty parts."""
    names = st.sampled_from(["a", "b"])
    seconds = st.integers(1, 3)
    leaves = st.builds(Call, st.sampled_from(["plain", "booked", "lasting"]), names) | st.builds(
        Pause, seconds
    )

    def larger(inner: st.SearchStrategy[Program]) -> st.SearchStrategy[Program]:
        parts = st.lists(inner, min_size=2, max_size=4).map(tuple)
        return st.one_of(
            st.builds(Sequence, parts, st.integers(1, 3)),
            *(st.builds(kind, parts) for kind in (Gather, Group, First, Completed)),
            st.builds(Within, seconds, inner),
            st.builds(Attempt, inner, inner),
        )

    return st.recursive(leaves, larger, max_leaves=20)
