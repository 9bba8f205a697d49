"""0.9.0 and the present code replay each other's renamed exceptions as the same classes."""

from __future__ import annotations

import pytest

from tests.released.version_pairs import ROLLBACK, UPGRADE
from tests.released.versions import run

PROGRAM = """
import asyncio, os, sys
from syncpoint import (
    Coordinator, IdempotencyKeyConflict, LockTimeout, SagaCompensated, Sagas, Settings, StepFailed
)
from syncpoint.lra import PermanentFailure
from syncpoint.testing import ResponseLost

ERRORS = [
    LockTimeout("stock", "a peer", 1),  # retried indefinitely unless it is declared
    PermanentFailure("shipped"),
    IdempotencyKeyConflict("reused"),
    ResponseLost("lost"),
    ExceptionGroup("both", [IdempotencyKeyConflict("reused"), PermanentFailure("shipped")]),
]
settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

@sagas.step(harmless=True, errors=[LockTimeout, PermanentFailure])
async def declared(number: int) -> None:
    raise ERRORS[number]

@sagas.step(harmless=True, attempts=1, exhausted="compensate")
async def undeclared(number: int) -> None:
    raise ERRORS[number]

@sagas.step(harmless=True)
async def report(seen: list[str]) -> None:
    print(*seen, sep="\\n", flush=True)
    if sys.argv[1] == "start":
        os._exit(0)

@sagas.saga
async def child(is_declared: bool) -> None:
    await (declared(0) if is_declared else undeclared(2))

def describe(error):
    if isinstance(error, SagaCompensated):
        return f"caused by {describe(error.__cause__)}"
    if isinstance(error, StepFailed):
        members = [name for name in ("AnotherRequest", "NeverPossible") if name in error.message]
        return " ".join(["StepFailed", error.error, *members])
    return type(error).__qualname__

@sagas.saga(errors=[LockTimeout])
async def order() -> None:
    calls = [(declared, 0), (declared, 1), *((undeclared, n) for n in range(1, len(ERRORS)))]
    seen = []
    for function, argument in (*calls, (child, True), (child, False)):
        try:
            await function(argument)
        except Exception as error:
            seen.append(describe(error))
    await report(seen)
    await declared(0)

async def main():
    async with coordinator:
        try:
            await order.with_id("o")()
        except SagaCompensated as error:
            print(describe(error))

asyncio.run(main())
"""
SEEN = [
    "LockTimeout",
    "PermanentFailure",
    "StepFailed NeverPossible",
    "StepFailed AnotherRequest",
    "StepFailed AnswerLost",
    "StepFailed ExceptionGroup AnotherRequest NeverPossible",
    "caused by LockTimeout",
    "caused by StepFailed AnotherRequest",
]


@pytest.mark.parametrize("versions", [UPGRADE, ROLLBACK], indirect=True)
def test_renamed_exceptions_replay_in_the_other_version(versions, tmp_path):
    first, second = versions
    (tmp_path / "shop.py").write_text(PROGRAM)

    def work(version, stage):
        return run(version, "shop.py", stage, cwd=tmp_path).splitlines()

    assert work(first, "start") == SEEN
    assert work(second, "finish") == [*SEEN, "caused by LockTimeout"]
    assert work(first, "finish") == ["caused by LockTimeout"]
