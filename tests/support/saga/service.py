"""A saga service, used as an `--app` module and as a program that is killed during a step.

Its directory, `SAGA_SERVICE`, holds the log unless `SAGA_LOG` is set. The file `done` lists the
completed steps, `code` selects the version of the saga, and the step named in `stuck` never
returns.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint._demo.kill import wait_to_be_killed

SERVICE_DIRECTORY = Path(os.environ.get("SAGA_SERVICE", "."))
coordinator = Coordinator(
    os.environ.get("SAGA_LOG", f"sqlite:///{SERVICE_DIRECTORY.absolute()}/syncpoint.db"),
    cluster="shop",
    settings=Settings(sweep_interval=0.2),
)
sagas = Sagas(coordinator)


def read(name: str) -> str:
    """Return the content of a file in the directory, or an empty string if it is missing."""
    path = SERVICE_DIRECTORY / name
    return path.read_text() if path.exists() else ""


async def do(what: str) -> None:
    """Record a step as done, unless the test makes it hang or fail."""
    if read("stuck") == what:
        await asyncio.to_thread(wait_to_be_killed)
    if read("failing") == what:
        raise OSError(f"{what} is out of order")
    with open(SERVICE_DIRECTORY / "done", "a") as file:  # noqa: ASYNC230
        file.write(f"{what}\n")


@sagas.step
async def reserve(order: str) -> str:
    await do("reserve")
    return f"reservation of {order}"


@reserve.compensation
async def release(reservation: str | Unknown, order: str) -> None:
    await do("release")


@sagas.step(pivot=True)
async def charge(order: str) -> str:
    await do("charge")
    return "receipt"


@sagas.step(retriable=True)
async def ship(order: str) -> None:
    await do("ship")


@sagas.step(harmless=True)
async def weigh(order: str) -> None:
    await do("weigh")


@sagas.saga
async def place_order(order: str, seconds: float = 0) -> str:
    if CODE == "3":
        await weigh(order)
    await reserve(order)
    if CODE == "2":
        await weigh(order)
    await asyncio.sleep(seconds)  # timing: a saga timer under test
    receipt = await charge(order)
    await ship(order)
    return receipt


CODE = read("code")


async def main(order: str, seconds: float) -> None:
    async with coordinator:
        await place_order.with_id(order)(order, seconds)


if __name__ == "__main__":
    # Define the saga under the module name that `--app` uses, not under `__main__`.
    import importlib

    asyncio.run(importlib.import_module(__spec__.name).main(sys.argv[1], float(sys.argv[2])))
