"""The snippets of the pages on MySQL. The guide's run as one program, also on PostgreSQL."""

from __future__ import annotations

import os
import subprocess
import sys

from syncpoint import Coordinator
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.howto.page import blocks, guide, reference
from tests.support.coordinator.mysql_config import shop
from tests.support.servers.mysql import FLAVOR, MySQLDatabase
from tests.support.servers.postgres import new_log, query

__all__ = ["shop"]

PAGES = guide("mysql") + reference("mysql")

MODELS = """
import asyncio, os
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

engine = create_engine(os.environ["STOCK_URL"].replace("://", "+pymysql://"))

class Base(DeclarativeBase): ...

class Item(Base):
    __tablename__ = "item"
    sku: Mapped[str] = mapped_column(primary_key=True)
    quantity: Mapped[int]
"""

CALLS = """
async def main():
    async with coordinator:
        await sell("lamp")
        await receive("lamp")
        await receive("vase")

asyncio.run(main())
"""


def test_mysql_page_snippets_run(
    mysql_database: MySQLDatabase, database: str, postgres_server: EmbeddedServer
) -> None:
    mysql_database.query("CREATE TABLE item (sku varchar(20) PRIMARY KEY, quantity int)")
    mysql_database.query("INSERT INTO item VALUES ('lamp', 10)")
    *snippets, own_session = blocks(guide("mysql"), "python")
    urls = {
        "STOCK_URL": mysql_database.url,
        "LEDGER_URL": database,
        "SYNCPOINT_LOG": new_log(postgres_server),
    }
    program = "\n".join([MODELS, *snippets, CALLS, own_session, 'restock("lamp")'])
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | urls, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert mysql_database.query("SELECT * FROM item ORDER BY sku") == [("lamp", 20), ("vase", 1)]
    assert query(database, "SELECT note FROM entry") == [("lamp",)]


def sql_block(start: str) -> str:
    [block] = [each for each in blocks(PAGES, "sql") if each.startswith(start)]
    return block


def test_grants_suffice_for_check_and_recover(shop) -> None:
    database = shop.database
    user = f"user_{database.name}"
    assert shop.run("schema", "--apply")[0] == 0
    database.query(f"CREATE USER {user} IDENTIFIED BY %s", [database.server.password])
    grants = sql_block("GRANT").replace("stock.", f"{database.name}.").replace(" app", f" {user}")
    for line in grants.splitlines():
        if line.startswith("GRANT") and (FLAVOR == "mysql" or "MySQL only" not in line):
            database.query(line.partition(";")[0])
    shop.write(database.url.replace("//app:", f"//{user}:"))

    code, output, _ = shop.run("check", "--all")
    assert code == 0 and "GRANT" not in output
    with Coordinator.from_config(shop.path).blocking:
        pass  # creates the decision log
    [command] = blocks(PAGES, "sh")
    assert shop.run(*command.split()[1:])[0] == 0


def test_conversion_to_innodb_satisfies_check(shop) -> None:
    shop.database.query("CREATE TABLE item (id int) ENGINE = MyISAM")
    assert list(shop.list_problems()) == ["engines"]
    shop.database.query(sql_block("ALTER"))
    assert shop.list_problems() == {}


def test_read_only_statement_exempts_root(shop, demote_mysql) -> None:
    shop.database.query(sql_block("SET"))
    assert "read_only" in shop.list_problems()
    shop.database.query("DELETE FROM account")
    assert shop.database.query("SELECT * FROM account") == []
