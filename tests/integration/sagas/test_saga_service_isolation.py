"""Two services with the same file and function names each run only their own sagas.

Uses real processes, because an unnamed service is identified by its command line and path.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import asyncio, logging, sys
from syncpoint import Coordinator, Settings
from syncpoint import Sagas
from syncpoint.saga.worker.discovery import scanner

scanner.FOREIGN_WARNING_DELAY = 0
log, doing = sys.argv[1:]
sagas = Sagas(Coordinator(log, cluster="shop", settings=Settings(sweep_interval=0.1)))
done = asyncio.Event()


@sagas.step(pivot=True)
async def check(order: str) -> None:
    print("{service} checks", flush=True)


@sagas.step(retriable=True)
async def send(order: str) -> None:
    print("{service} sends", flush=True)
    if doing == "begin":
        await asyncio.Event().wait()  # to be killed
    done.set()


@sagas.saga
async def refund(order: str) -> None:
    await check(order)
    await send(order)


class PrintHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(record.getMessage(), flush=True)
        done.set()


async def main() -> None:
    async with sagas._coordinator:
        if doing == "begin":
            await refund.with_id("order-42")("42")
        logging.getLogger("syncpoint.sagas").addHandler(PrintHandler())
        async with asyncio.timeout(60):
            await done.wait()


asyncio.run(main())
"""


def test_each_service_resumes_only_its_own_sagas(tmp_path: Path) -> None:
    log = f"sqlite:///{tmp_path}/syncpoint.db"

    def program(directory: str, action: str) -> subprocess.Popen[str]:
        file = tmp_path / directory / "main.py"
        file.parent.mkdir(parents=True)
        file.write_text(PROGRAM.replace("{service}", directory))
        command = [sys.executable, str(file), log, action]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    first = program("billing/releases/1", "begin")
    assert first.stdout is not None
    assert [next(first.stdout) for _ in range(2)] == [
        f"billing/releases/1 {what}\n" for what in ("checks", "sends")
    ]
    first.kill()
    first.communicate()
    output, _ = program("stock/releases/1", "wait").communicate(timeout=60)
    assert "waits for its own service, main (" in output
    assert "stock/releases/1 sends" not in output
    output, _ = program("billing/releases/2", "wait").communicate(timeout=60)
    assert output == "billing/releases/2 sends\n"
