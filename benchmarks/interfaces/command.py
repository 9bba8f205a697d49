"""A whole command in a new process. The plain side is a script that prints a query's rows."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.interfaces.comparison import Comparison, compare_calls, opened
from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL

SAGAS = 1000
SCRIPT = """
import sys, psycopg
with psycopg.connect(sys.argv[1]) as connection:
    for row in connection.execute(sys.argv[2]):
        print(*row)
"""
COMMANDS = {
    "list": "SELECT gid, prepared FROM pg_prepared_xacts",
    f"sagas list --limit {SAGAS}": f"SELECT * FROM account ORDER BY id DESC LIMIT {SAGAS}",
}


def run(*arguments: str | Path) -> None:
    subprocess.run(arguments, stdout=subprocess.DEVNULL, check=True)


@contextmanager
def set_up(url: str, _: str) -> Iterator[list[Comparison]]:
    coordinator = Coordinator(url, cluster="shop", participants=[PostgreSQL("shop", url)])
    sagas = Sagas(coordinator, run=False)
    with opened(coordinator):
        for number in range(SAGAS):
            sagas.blocking.enqueue("ship", {"order": number}, service="shipping")
    program = Path(sys.executable).with_name("syncpoint")
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "syncpoint.toml")
        config.write_text(
            f'cluster = "shop"\nlog = "{url}"\n'
            f'[participants.shop]\nkind = "postgresql"\nurl = "{url}"\n'
        )
        yield [
            compare_calls(
                f"`{command}`",
                partial(run, sys.executable, "-c", SCRIPT, url, query),
                partial(run, program, *command.split(), "--config", config),
            )
            for command, query in COMMANDS.items()
        ]
