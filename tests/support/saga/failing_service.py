"""A service after a bad deploy: `python -m … CONFIG DIRECTORY COUNT`.

It starts COUNT sagas that fail in five ways. Each message names its saga. A step is retried only
when an operator asks for it, and `charge` succeeds once the file `REPAIRED` exists.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path

from syncpoint import Coordinator, Sagas

BATCH_SIZE = 100
REPAIRED = "repaired"
MESSAGE = "<b>card 4242</b> of"


class Declined(Exception):
    """A declared step error."""


def count_kinds(total: int) -> dict[str, int]:
    """Return the number of sagas by error class, in the order in which they start."""
    rare = {"KeyError": max(total // 20, 4), "OSError": 3, "PermissionError": 2, "TypeError": 1}
    return {"ValueError": total - sum(rare.values()), **rare}


async def main(config: Path, directory: Path, total: int) -> None:
    coordinator = Coordinator.from_config(config)
    sagas = Sagas(coordinator)

    def fail(error: type[Exception], saga: str) -> None:
        sagas.retry_after(86_400)
        raise error(f"{MESSAGE} {saga}")

    @sagas.step(pivot=True)
    async def charge(saga: str, error: str) -> None:
        if not (directory / REPAIRED).exists():
            fail(KeyError if error == "KeyError" else ValueError, saga)

    @sagas.step(pivot=True)
    async def render(saga: str) -> None:
        fail(OSError, saga)

    @sagas.step(errors=(Declined,))
    async def reserve(saga: str) -> None: ...

    @reserve.compensation
    async def release(result: object, saga: str) -> None:
        fail(PermissionError, saga)

    @sagas.saga(errors=(Declined,))
    async def place_order(saga: str, error: str) -> None:
        if error == "PermissionError":
            await reserve(saga)
            raise Declined
        if error == "TypeError":
            raise TypeError(f"{MESSAGE} {saga}")
        await charge(saga, error)

    @sagas.saga
    async def send_invoice(saga: str, error: str) -> None:
        await render(saga)

    errors = [error for error, count in count_kinds(total).items() for _ in range(count)]

    async def start(number: int) -> None:
        function = send_invoice if errors[number] == "OSError" else place_order
        await function.with_id(f"order-{number}").start(f"order-{number}", errors[number])

    async with coordinator:
        for first in range(0, total, BATCH_SIZE):
            await asyncio.gather(*map(start, range(total)[first : first + BATCH_SIZE]))
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)  # the failures are intended
    asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])))
