"""Record the installed source of a release, the data that it wrote, and its manual.

Run `python -m tests.released.keep VERSION` once per release, in a clone with the whole history.
"""

from __future__ import annotations

import argparse
import os
import shutil
import tarfile
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.released import manual
from tests.released.scenario_0_3_0 import VARIANTS, dump_rooms, run_hotel
from tests.released.scenario_0_4_0 import RECORDED, WITHOUT_BACKUP, Bakery
from tests.released.scenario_0_5_0 import RESTORED, Billing
from tests.released.scenario_0_6_0 import DELEGATED, ID_FILE, SEALED, STOPPED, Market
from tests.released.scenario_0_7_0 import Refunds
from tests.released.scenario_0_8_0 import Kitchen
from tests.released.scenario_0_9_0 import RECORDED_PREFIX, Courier
from tests.released.service import BACKUP_LOGS
from tests.released.versions import (
    COMMITS,
    RELEASE_0_1_0,
    RELEASE_0_3_0,
    RELEASE_0_4_0,
    RELEASE_0_5_0,
    RELEASE_0_6_0,
    RELEASE_0_7_0,
    RELEASE_0_8_0,
    RELEASE_0_9_0,
    build_present,
    export_commit,
    leave_shop_unfinished,
    unpack_release,
)
from tests.support.servers import postgres
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.mysql import MySQLDatabase, new_server

EXCLUDED_SUFFIXES = ("-shm", ".lock", "lock")
OTHER_MACHINE = """
import os, socket

__file__ = "/srv/{name}/{name}.py"
os.environ["LOGNAME"] = "{name}"
socket.gethostname = lambda: "{name}-1"
readlink = os.readlink
os.readlink = lambda path: "pid:[1]" if path == "/proc/self/ns/pid" else readlink(path)
"""
"""Replaces the identity that a process stores, so that the data is foreign on every machine."""


def record_source(commit: str, target: Path) -> None:
    """Archive the files that `pip install` installs from the commit."""
    with tempfile.TemporaryDirectory() as name:
        source, installed = export_commit(commit, Path(name, "source")), Path(name, "installed")
        installed.mkdir()
        pack(build_present(installed, source), target)


def record_shop(target: Path) -> None:
    """Archive the shop directory that killed processes of 0.1.0 leave behind."""
    with tempfile.TemporaryDirectory() as name:
        version, shop = Path(name, "version"), Path(name, "shop")
        shop.mkdir()
        leave_shop_unfinished(unpack_release(RELEASE_0_1_0, version), shop)
        pack(shop, target, EXCLUDED_SUFFIXES)


def record_hotel(target: Path) -> None:
    """Archive the hotel directories and MySQL databases that killed processes of 0.3.0 leave."""
    with tempfile.TemporaryDirectory() as name, new_server() as server:
        version, data = unpack_release(RELEASE_0_3_0, Path(name, "version")), Path(name, "data")
        data.mkdir()
        programs = shutil.copytree(
            RELEASE_0_3_0, Path(name, "hotel")
        )  # the journals contain this path
        for variant in VARIANTS:
            rooms = MySQLDatabase(server, f"hotel_{variant}")
            server.create_database(rooms.name)
            run_hotel(version, programs / "leave.py", data / variant, rooms)
            dump_rooms(rooms, data / variant)
        pack(data, target, EXCLUDED_SUFFIXES)


def record_bakery(target: Path) -> None:
    """Archive a log that killed processes of 0.4.0 leave, and that release's backups of others."""
    with tempfile.TemporaryDirectory() as name, postgres.new_server() as server:
        version = unpack_release(RELEASE_0_4_0, Path(name, "version"))
        data = Path(name, "data")
        programs = copy_as_foreign(RELEASE_0_4_0, Path(name, "bakery"))
        bakery = Bakery(data / WITHOUT_BACKUP, **RECORDED)
        bakery.programs = programs
        bakery.leave(version)
        for log in BACKUP_LOGS:
            bakery = Bakery(Path(name, log), **RECORDED)
            bakery.programs = programs
            bakery.add_databases(server, f"bakery_{log}", log)
            bakery.leave(version)
            bakery.back_up(version)
            shutil.copytree(bakery.folder / "backup", data / log / "backup")
            shutil.copy(bakery.folder / "listings.json", data / log)
        pack(data, target, EXCLUDED_SUFFIXES)


def record_billing(target: Path) -> None:
    """Archive a log that 0.5.0 has restored and used, and that release's backups of such logs."""
    with tempfile.TemporaryDirectory() as name, postgres.new_server() as server:
        version = unpack_release(RELEASE_0_5_0, Path(name, "version"))
        data = Path(name, "data")
        programs = copy_as_foreign(RELEASE_0_5_0, Path(name, "billing"))
        for log in BACKUP_LOGS:
            original = Billing(Path(name, f"original_{log}"))
            restored = Billing(Path(name, f"restored_{log}"))
            for billing in (original, restored):
                billing.programs = programs
                billing.add_databases(server, billing.folder.name, log)
            original.leave(version, "early")
            original.back_up(version)
            backup = (original.folder / "backup").rename(restored.folder / "backup")
            restored.restore(version)
            shutil.rmtree(backup)
            restored.leave(version, "late")
            if log == "sqlite":
                shutil.copytree(restored.folder, data / RESTORED)
            restored.back_up(version)
            shutil.copytree(backup, data / log / "backup")
            restored.finish(version)  # records the keys that 0.5.0 gives to the remaining steps
            shutil.copy(restored.folder / "provider.json", data / log)
        shutil.copy(data / "sqlite/provider.json", data / RESTORED)
        pack(data, target, EXCLUDED_SUFFIXES)


def record_market(target: Path) -> None:
    """Archive logs of 0.6.0: one with unfinished sagas, a sealed one, and a delegated commit."""
    with tempfile.TemporaryDirectory() as name, postgres.new_server() as server:
        version = unpack_release(RELEASE_0_6_0, Path(name, "version"))
        data = Path(name, "data")
        programs = copy_as_foreign(RELEASE_0_6_0, Path(name, "market"))
        stopped = Market(data / STOPPED)
        sealed = Market(data / SEALED, server.create_database("market_log"))
        delegated = Market(data / DELEGATED, STOCK_URL=server.create_database("market_stock"))
        for market in (stopped, sealed, delegated):
            market.programs = programs
        stopped.leave(version)
        sealed.leave(version)
        (sealed.folder / ID_FILE).write_text(sealed.seal(version))
        sealed.dump_log(server)
        transaction = delegated.interrupt_delegated_commit(version, "one-phase:after")
        (delegated.folder / ID_FILE).write_text(transaction)
        pack(data, target, EXCLUDED_SUFFIXES)


def record_refunds(target: Path) -> None:
    """Archive a log of 0.7.0 with unfinished remote calls that have idempotency keys."""
    with tempfile.TemporaryDirectory() as name:
        refunds = Refunds(Path(name, "data"))
        refunds.programs = copy_as_foreign(RELEASE_0_7_0, Path(name, "refunds"))
        refunds.leave(unpack_release(RELEASE_0_7_0, Path(name, "version")))
        pack(refunds.folder, target, EXCLUDED_SUFFIXES)


def record_kitchen(target: Path) -> None:
    """Archive the log and the database that a killed consumer of 0.8.0 leaves."""
    with (
        tempfile.TemporaryDirectory() as name,
        postgres.new_server() as server,
        VersionedBrokers() as brokers,
    ):
        kitchen = Kitchen(Path(name, "data"), server, brokers)
        kitchen.programs = copy_as_foreign(RELEASE_0_8_0, Path(name, "kitchen"))
        kitchen.leave(unpack_release(RELEASE_0_8_0, Path(name, "version")))
        kitchen.dump_database()
        pack(kitchen.folder, target, EXCLUDED_SUFFIXES)


def record_courier(target: Path) -> None:
    """Archive the log and the database of 0.9.0, with a direct round and a retry request."""
    with (
        tempfile.TemporaryDirectory() as name,
        postgres.new_server() as server,
        VersionedBrokers() as brokers,
    ):
        courier = Courier(Path(name, "data"), server, brokers, RECORDED_PREFIX)
        courier.programs = copy_as_foreign(RELEASE_0_9_0, Path(name, "courier"))
        courier.leave(unpack_release(RELEASE_0_9_0, Path(name, "version")))
        courier.dump_database()
        pack(courier.folder, target, EXCLUDED_SUFFIXES)


def copy_as_foreign(release: Path, folder: Path) -> Path:
    """Copy a release's programs, and add `OTHER_MACHINE` to the service named like `folder`."""
    shutil.copytree(release, folder)
    service = folder / f"{folder.name}.py"
    head, future, body = service.read_text().partition("import annotations\n")
    service.write_text(head + future + OTHER_MACHINE.format(name=folder.name) + body)
    return folder


def record_manual(commit: str, target: Path) -> None:
    """Archive the commit's manual and examples, with its tests of them."""
    with tempfile.TemporaryDirectory() as name:
        source = export_commit(commit, Path(name, "source"))
        selected = Path(name, "selected")
        paths = [path for pattern in manual.RECORDED_FILES for path in source.glob(pattern)]
        for path in paths:
            if path.is_file() and not str(path).endswith(manual.NOT_RECORDED):
                os.renames(path, selected / path.relative_to(source))
        pack(selected, target)


def pack(folder: Path, target: Path, left_out: Sequence[str] = ("\0",)) -> None:
    """Write a reproducible archive of a directory."""
    with tarfile.open(target, "w:xz", preset=9) as archive:
        for path in sorted(folder.rglob("*")):
            if not path.name.endswith(tuple(left_out)):
                archive.add(path, path.relative_to(folder), recursive=False, filter=_plain)


def _plain(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = ""
    return entry


if __name__ == "__main__":
    releases = {release.name: release for release in COMMITS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", choices=releases)
    release = releases[parser.parse_args().version]
    release.mkdir(exist_ok=True)
    record_source(COMMITS[release], release / "source.tar.xz")
    if release == RELEASE_0_1_0:
        record_shop(RELEASE_0_1_0 / "data.tar.xz")
    elif release == RELEASE_0_3_0:
        record_hotel(RELEASE_0_3_0 / "data.tar.xz")
    elif release == RELEASE_0_4_0:
        record_bakery(RELEASE_0_4_0 / "data.tar.xz")
    elif release == RELEASE_0_5_0:
        record_billing(RELEASE_0_5_0 / "data.tar.xz")
    elif release == RELEASE_0_6_0:
        record_market(RELEASE_0_6_0 / "data.tar.xz")
    elif release == RELEASE_0_7_0:
        record_refunds(RELEASE_0_7_0 / "data.tar.xz")
    elif release == RELEASE_0_8_0:
        record_kitchen(RELEASE_0_8_0 / "data.tar.xz")
    elif release == RELEASE_0_9_0:
        record_manual(COMMITS[release], release / manual.ARCHIVE)
        record_courier(RELEASE_0_9_0 / "data.tar.xz")
