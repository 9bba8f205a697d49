"""The wheel, and applications whose modules have the names of our source directories."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from syncpoint import __version__
from tests.released.versions import ROOT, TIMEOUT, build_present, run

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


def test_application_can_own_names_of_source_directories(present: Path, tmp_path: Path) -> None:
    for name, content in APPLICATION_MODULES.items():
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content)
    (tmp_path / "program.py").write_text(USE_APPLICATION_MODULES)
    run(present, tmp_path / "program.py", cwd=tmp_path)


def test_version_is_the_same_in_package_wheel_and_command(present: Path, tmp_path: Path) -> None:
    code = "import syncpoint; print(syncpoint.__version__)"
    version = run(present, "-c", code, cwd=tmp_path).strip()
    assert (present / f"syncpoint-{version}.dist-info").is_dir()
    assert run(present, "-m", "syncpoint", "--version", cwd=tmp_path) == f"syncpoint {version}\n"


def test_wheel_installs_only_its_package_and_the_alembic_plugin(present):
    names = {path.name for path in present.iterdir()} - {"__pycache__"}
    metadata = f"syncpoint-{__version__}.dist-info"
    assert names == {"syncpoint", metadata, "_syncpoint_alembic.py"}


@pytest.mark.parametrize(
    ("directory", "package"),
    [
        ("coordinator", "syncpoint.coordinator"),
        ("participants", "syncpoint.participants"),
        ("saga", "syncpoint.saga"),
        ("operations", "syncpoint._operations"),
    ],
)
def test_source_directory_of_a_checkout_names_the_package_to_import(directory, package):
    command = [sys.executable, "-c", f"import {directory}"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT)
    assert result.stderr.splitlines()[-1:] == [
        f"ImportError: {directory} is a source directory of Syncpoint: import {package}"
    ]


def list_files(directory):
    paths = (path for path in directory.rglob("*") if "__pycache__" not in path.parts)
    return {path.relative_to(directory) for path in paths if path.is_file()}


def test_wheel_has_all_of_operations(present):
    expected = list_files(ROOT / "operations")
    assert Path("server/dashboard/static/htmx.min.js") in expected
    assert expected <= list_files(present / "syncpoint/_operations")


def test_wheel_has_the_django_app_with_its_migrations(present):
    expected = list_files(ROOT / "syncpoint/django")
    assert Path("migrations/0001_initial.py") in expected
    assert expected <= list_files(present / "syncpoint/django")


@pytest.mark.long
def test_sdist_builds_the_same_wheel(present, tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory"]
    subprocess.run([*build, tmp_path], cwd=ROOT, check=True, capture_output=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path / "source", filter="data")
    rebuilt = build_present(tmp_path / "wheel", next((tmp_path / "source").iterdir()))
    assert list_files(rebuilt) == list_files(present)
