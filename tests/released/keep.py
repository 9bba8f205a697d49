"""Record the installed source of a release, and for 0.1.0 the data that it wrote.

Run `python -m tests.released.keep VERSION` once per release, in a clone with the whole history.
"""

from __future__ import annotations

import argparse
import io
import subprocess
import tarfile
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.released.versions import (
    COMMITS,
    FIRST,
    ROOT,
    build_present,
    leave_shop_unfinished,
    unpack_first,
)

EXCLUDED_SUFFIXES = ("-shm", ".lock", "lock")


def record_source(commit: str, target: Path) -> None:
    """Archive the files that `pip install` installs from the commit."""
    files = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
    assert files.returncode == 0, f"{files.stderr.decode()}: `git fetch --unshallow` gets it"
    with tempfile.TemporaryDirectory() as name:
        source, installed = Path(name, "source"), Path(name, "installed")
        with tarfile.open(fileobj=io.BytesIO(files.stdout)) as archive:
            archive.extractall(source, filter="data")
        installed.mkdir()
        pack(build_present(installed, source), target)


def record_data(target: Path) -> None:
    """Archive the shop directory that killed processes of 0.1.0 leave behind."""
    with tempfile.TemporaryDirectory() as name:
        version, shop = Path(name, "version"), Path(name, "shop")
        shop.mkdir()
        leave_shop_unfinished(unpack_first(version), shop)
        pack(shop, target, EXCLUDED_SUFFIXES)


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
    if release == FIRST:
        record_data(FIRST / "data.tar.xz")
