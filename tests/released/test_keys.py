"""The present code honours the idempotency keys of 0.1.0."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
try:
    from syncpoint import Coordinator
    from syncpoint.testing import Memory
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator
    from participants.memory import Memory

coordinator = Coordinator(sys.argv[1], cluster="shop", participants=[Memory("stock")])
by_key = {"idempotency_key": lambda key, *_: key}


@coordinator.transactional(**by_key, record_result=True)
async def pay(key: str, who: str, amount: int) -> str:
    return f"{who} paid {amount}"


@coordinator.transactional(**by_key)
async def book(key: str, who: str, amount: int) -> None:
    pass


async def main() -> None:
    async with coordinator:
        for function, key, who in (each.split("-") for each in sys.argv[2:]):
            try:
                print(await {"pay": pay, "book": book}[function](f"{function}-{key}", who, 5))
            except Exception as error:
                print(type(error).__name__)


asyncio.run(main())
"""


@pytest.mark.parametrize("log_url", ["sqlite", "etcd"], indirect=True)
def test_idempotency_keys_of_0_1_0_are_honoured(
    v0_1_0: Path, present: Path, tmp_path: Path, log_url: str
) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)

    def call(version: Path, *calls: str) -> list[str]:
        return run(version, "program.py", log_url, *calls, cwd=tmp_path).splitlines()

    done, repeated = ["ann paid 5", "None"], ["ann paid 5", "AlreadyDecided"]
    assert call(v0_1_0, "pay-old-ann", "book-old-ann") == done
    keys = "pay-old-ann", "book-old-ann", "pay-new-ann", "book-new-ann"
    assert call(present, *keys) == [*repeated, *done]
    assert call(present, *keys, "pay-new-bob", "book-new-bob") == [
        *repeated * 2,
        *["IdempotencyKeyConflict"] * 2,
    ]
