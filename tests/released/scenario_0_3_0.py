"""Run the hotel of 0.3.0, and move its MySQL database to and from a file."""

from __future__ import annotations

import json
from pathlib import Path

from syncpoint.coordinator.embedded.mysql import EmbeddedMySQL
from tests.released.versions import RELEASE_0_3_0, run
from tests.support.servers.mysql import MySQLDatabase
from tests.support.waiting import until_blocking

VARIANTS = ("plain", "encoded")
"""The names of the hotel's data directories, without and with a payload codec."""
LEAVE, FINISH = RELEASE_0_3_0 / "leave.py", RELEASE_0_3_0 / "finish.py"
DUMP = "rooms.json"


def run_hotel(version: Path, program: Path, folder: Path, rooms: MySQLDatabase) -> str:
    """Run `LEAVE` or `FINISH` in a directory that is named after its variant."""
    folder.mkdir(exist_ok=True)
    variables = {"ROOMS_URL": rooms.url, "HOTEL_ENCODED": "yes" * (folder.name == "encoded")}
    return run(version, program, cwd=folder, variables=variables, programs=program.parent)


def dump_rooms(rooms: MySQLDatabase, folder: Path) -> None:
    """Write the tables and the prepared branches to a file. This commits the branches."""
    tables = [table for (table,) in rooms.query("SHOW TABLES")]

    def read_rows() -> list[tuple]:
        return [(table, row) for table in tables for row in rooms.query(f"SELECT * FROM {table}")]

    dump = {
        "database": rooms.name,  # part of each XA id
        "tables": [rooms.query(f"SHOW CREATE TABLE {table}")[0][1] for table in tables],
        "rows": read_rows(),
        "prepared": {},
    }
    for format_id, gtrid, bqual in rooms.prepared():
        xa_id, before = f"X'{gtrid.hex()}', X'{bqual.hex()}', {format_id}", read_rows()
        rooms.query(f"XA COMMIT {xa_id}")
        dump["prepared"][xa_id] = [row for row in read_rows() if row not in before]
    (folder / DUMP).write_text(json.dumps(dump, indent=1))


def restore_rooms(server: EmbeddedMySQL, folder: Path) -> MySQLDatabase:
    """Create the database that `dump_rooms` wrote, and prepare its branches again."""
    dump = json.loads((folder / DUMP).read_text())
    rooms = MySQLDatabase(server, dump["database"])
    server.query(f"DROP DATABASE IF EXISTS {rooms.name}")
    server.create_database(rooms.name)
    for statement in dump["tables"]:
        rooms.query(statement)
    for xa_id, rows in {"": dump["rows"], **dump["prepared"]}.items():
        with rooms.connect() as connection, connection.cursor() as cursor:
            if xa_id:
                cursor.execute(f"XA START {xa_id}")
            for table, row in rows:
                cursor.execute(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(row))})", row)
            if xa_id:
                cursor.execute(f"XA END {xa_id}")
                cursor.execute(f"XA PREPARE {xa_id}")
    until_blocking(lambda: not rooms.sessions())
    return rooms
