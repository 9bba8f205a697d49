"""The wheel, and applications whose modules have the names of our source directories."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.released.versions import ROOT, build_present, run

NAMES = ("coordinator", "participants", "saga")
APPLICATION_MODULES = {
    "coordinator.py": "PLACE = 'a module of the application'",
    "participants/__init__.py": "",
    "participants/models.py": "PLACE = 'a module of its package'",
    "saga.py": "PLACE = 'another one'",
}
USE_APPLICATION_MODULES = """
import asyncio
import coordinator, participants.models, saga
from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import Memory

stock = Memory("stock")
shop = Coordinator("memory:", cluster="shop", participants=[stock])
sagas = Sagas(shop)

@sagas.step(transactional=True, pivot=True)
async def take(sku: str) -> str:
    await stock.put(sku, 1)
    return sku

@sagas.saga
async def order(sku: str) -> str:
    return await take(sku)

async def main():
    async with shop:
        assert await order("mug") == "mug"
        assert stock.committed == {"mug": 1}

asyncio.run(main())
assert [each.PLACE for each in (coordinator, participants.models, saga)]
"""

COLOCATED_MODULES = {
    "participants/__init__.py": "",
    "participants/memory.py": "PLACE = 'a module that Syncpoint has too'",
    "saga/model.py": "PLACE = 'another one'",
}


def test_application_can_own_names_of_source_directories(present: Path, tmp_path: Path) -> None:
    for name, content in APPLICATION_MODULES.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content)
    (tmp_path / "program.py").write_text(USE_APPLICATION_MODULES)
    run(present, tmp_path / "program.py", cwd=tmp_path)


def test_application_can_share_installation_directory(present: Path, tmp_path: Path) -> None:
    both = shutil.copytree(present, tmp_path / "both")
    for name, content in COLOCATED_MODULES.items():
        (both / name).parent.mkdir(exist_ok=True)
        (both / name).write_text(content)
    program = tmp_path / "program.py"
    program.write_text(
        "import syncpoint, participants.memory, saga.model\n"
        "assert participants.memory.PLACE and saga.model.PLACE\n"
    )
    run(both, program, cwd=tmp_path)


def test_version_is_the_same_in_package_wheel_and_command(present: Path, tmp_path: Path) -> None:
    code = "import syncpoint; print(syncpoint.__version__)"
    version = run(present, "-c", code, cwd=tmp_path).strip()
    assert (present / f"syncpoint-{version}.dist-info").is_dir()
    assert run(present, "-m", "syncpoint", "--version", cwd=tmp_path) == f"syncpoint {version}\n"


def test_wheel_has_no_files_in_packages_that_an_application_may_own(present):
    assert not [name for name in NAMES if (present / name).exists()]


def list_files(directory):
    paths = (path for path in directory.rglob("*") if "__pycache__" not in path.parts)
    return {path.relative_to(directory) for path in paths if path.is_file()}


def test_wheel_has_all_of_operations_but_not_its_top_level_name(present):
    expected = list_files(ROOT / "operations")
    assert Path("server/dashboard/static/htmx.min.js") in expected
    assert expected <= list_files(present / "syncpoint/_operations")
    assert not list(present.glob("*operations*"))


@pytest.mark.long
def test_sdist_builds_the_same_wheel(present, tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory"]
    subprocess.run([*build, tmp_path], cwd=ROOT, check=True, capture_output=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path / "source", filter="data")
    rebuilt = build_present(tmp_path / "wheel", next((tmp_path / "source").iterdir()))
    assert list_files(rebuilt) == list_files(present)
