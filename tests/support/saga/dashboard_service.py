"""A service with one saga that a test advances: `python -m … CONFIG DIRECTORY`.

Its first step succeeds, its second fails, and the first is compensated. The failure and the
compensation each wait for a file to appear.
"""

from __future__ import annotations

import asyncio
import math
import sys
from pathlib import Path

from syncpoint import Coordinator, Sagas, Unknown
from tests.support.waiting import until

SAGA = "order/<img src=x onerror=alert(1)>"
ARGUMENT = "</code><script>alert('argument')</script>"
TEXT = "<b onclick=alert(1)>sold out</b>"
REFUSE, UNDO = "refuse", "undo"


class SoldOut(Exception):
    """A declared step error."""


async def main(config: Path, directory: Path) -> None:
    coordinator = Coordinator.from_config(config)
    sagas = Sagas(coordinator)

    @sagas.step
    async def buy(what: str) -> str:
        return f"bought {what}"

    @buy.compensation
    async def give_back(bought: str | Unknown, what: str) -> None:
        await until((directory / UNDO).exists, timeout=math.inf)

    @sagas.step(errors=(SoldOut,))
    async def pack(what: str) -> None:
        await until((directory / REFUSE).exists, timeout=math.inf)
        raise SoldOut(TEXT)

    @pack.compensation
    async def unpack(packed: Unknown | None, what: str) -> None:
        return

    @sagas.saga
    async def order(what: str) -> None:
        await buy(what)
        await pack(what)

    async with coordinator:
        await order.with_id(SAGA).start(ARGUMENT)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2])))
