"""Names survive `kill -9` on every log, after a transaction of 0.2.0, which has none."""

from __future__ import annotations

import json

import pytest

from syncpoint._operations.cli import main
from tests.released.versions import run
from tests.support.servers.postgres import gids, query

pytestmark = pytest.mark.long

SERVICE = """
import asyncio, os, signal, sys
from syncpoint import Coordinator

coordinator = Coordinator.from_config("syncpoint.toml")
key, point = sys.argv[1:]
options = {"labels": lambda: {"order": 17}} if hasattr(coordinator, "service") else {}

@coordinator.transactional(idempotency_key=lambda: key, **options)
async def transfer():
    for participant in coordinator.participants:
        await (await participant.connection()).execute("INSERT INTO booking VALUES (1)")

async def main():
    await coordinator.open(sweep=False)
    if point:
        from syncpoint.coordinator.runtime import failpoint
        failpoint.install(lambda at: at == point and os.kill(os.getpid(), signal.SIGKILL))
    await transfer()
    await coordinator.close()

asyncio.run(main())
"""
LOGS = ("sqlite", "postgresql", "paxos", "etcd", "zookeeper", "consul")


@pytest.mark.parametrize("log_url", LOGS, indirect=True)
def test_names_after_kill_and_with_0_2_0(
    log_url, database, second_database, v0_2_0, present, tmp_path, capsys
):
    config = tmp_path / "syncpoint.toml"
    tables = ""
    for name, url in (("a", database), ("b", second_database)):
        query(url, "CREATE TABLE booking (n int)")
        tables += f'[participants.{name}]\nkind = "postgresql"\nurl = "{url}"\n'
    config.write_text(f'cluster = "shop"\nlog = "{log_url}"\n{tables}')
    (tmp_path / "bank.py").write_text(SERVICE)

    def command(*words):
        assert main([*words, "--config", str(config)]) == 0
        return capsys.readouterr().out

    run(v0_2_0, "bank.py", "old", "", cwd=tmp_path)
    run(present, "bank.py", "undecided", "decide:before", cwd=tmp_path, codes=[-9])
    run(present, "bank.py", "decided", "commit:before", cwd=tmp_path, codes=[-9])
    rows = json.loads(command("list", "--all", "--json"))["transactions"]
    fields = ("name", "service", "key", "labels")
    assert [tuple(row["description"][field] for field in fields) for row in rows] == [
        ("", "", "", {}),
        ("transfer", "bank", "undecided", {}),
        ("transfer", "bank", "decided", {"order": "17"}),
    ]
    assert "transfer (bank), key undecided" in command("list")
    assert "order=17" in command("show", rows[2]["transaction"])

    run(present, "-m", "syncpoint", "recover", "--wait", "30", cwd=tmp_path)
    assert gids(database) == gids(second_database) == []
    for url in (database, second_database):
        assert query(url, "SELECT count(*) FROM booking") == [(2,)]
