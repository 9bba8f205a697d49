"""The README's call to another service reaches a real worker through a PostgreSQL log."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.integration.howto.page import blocks
from tests.support.servers.postgres import new_database

README = Path(__file__).parents[3] / "README.md"
SHIPPING = """
import os
from syncpoint import Coordinator, Sagas

coordinator = Coordinator(os.environ["LOG_URL"], cluster="shop")
sagas = Sagas(coordinator, service="shipping")

@sagas.saga
async def ship(item: str) -> str:
    return f"parcel-{item}"
"""
SEND_SAMPLE = """
async def main() -> None:
    async with coordinator:
        print(await send_sample("lamp"))

asyncio.run(main())
"""


def test_readme_saga_calls_another_service(postgres_server, tmp_path) -> None:
    log = new_database(postgres_server)
    _, _, saga, call, *_ = blocks(README.read_text(), "python")
    saga = saga.replace("sqlite:///sagas.db", log)
    (tmp_path / "order.py").write_text(saga.replace("asyncio.run(main())", call + SEND_SAMPLE))
    (tmp_path / "shipping.py").write_text(SHIPPING)
    command = [sys.executable, "-m", "syncpoint", "worker", "--app", "shipping:coordinator"]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"LOG_URL": log}) as worker:
        try:
            output = subprocess.check_output(
                [sys.executable, "order.py"], cwd=tmp_path, text=True, timeout=100
            )
        finally:
            worker.terminate()
    assert output == "reserving lamp\nparcel-lamp\n"
