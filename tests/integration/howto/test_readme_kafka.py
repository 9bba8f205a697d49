"""The README's row and Kafka record, with its own code and commands, on real servers."""

from __future__ import annotations

import asyncio
import runpy
import sys

import psycopg

from tests.integration.howto.page import blocks
from tests.integration.howto.saga_examples import run_command
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import new_database, query
from tests.support.tools import ROOT
from tests.support.waiting import until


async def test_readme_row_and_record_commit_together(stock_server, broker, topic, tmp_path) -> None:
    readme = (ROOT / "README.md").read_text()
    _, code, *_ = blocks(readme, "python")
    _, commands = blocks(readme, "sh")
    create, work = (line.partition("  # ")[0] for line in commands.splitlines())
    url = new_database(stock_server)
    query(url, "CREATE TABLE orders (item text)")
    for named, real in (
        ('"postgresql://app@db1/shop"', url),
        ('"kafka:9092"', broker.bootstrap_servers),
        ('"orders"', topic),
    ):
        assert named in code
        code = code.replace(named, repr(real))
    (tmp_path / "shop.py").write_text(code)
    shop = runpy.run_path(str(tmp_path / "shop.py"))

    run_command(tmp_path, create)
    async with await psycopg.AsyncConnection.connect(url) as conn:
        async with conn.transaction(force_rollback=True):
            await shop["order"](conn, "table")
        await shop["order"](conn, "chair")
    output = tmp_path / "output"
    with output.open("w") as file:
        worker = await asyncio.create_subprocess_exec(
            sys.executable, "-um", *work.split(), cwd=tmp_path, stdout=file
        )
    try:
        await until(lambda: "shipping chair" in output.read_text())
    finally:
        worker.terminate()
        assert await worker.wait() == 0

    records = await read_committed(broker.bootstrap_servers, topic)
    assert [record.value for record in records] == [b'{"item":"chair"}']
    assert query(url, "SELECT item FROM orders") == [("chair",)]
