"""The legacy import names, and applications that have their own modules of those names."""

from __future__ import annotations

import os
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
IMPORT_BOTH_NAMES = """
import coordinator.engine, coordinator.log.base, coordinator.testing.fixtures
import participants.postgres, saga
import syncpoint.coordinator.engine.engine, syncpoint.postgres, syncpoint.testing.fixtures
from coordinator import Coordinator
from coordinator.errors import TransactionAborted
from syncpoint.coordinator import engine

assert Coordinator is syncpoint.Coordinator and saga.Sagas is syncpoint.Sagas
assert participants.postgres.PostgreSQL is syncpoint.postgres.PostgreSQL
assert coordinator.engine is engine.engine and engine is syncpoint.coordinator.engine
assert coordinator.log.base is syncpoint.coordinator.log.base
fixtures = coordinator.testing.fixtures, syncpoint.testing.fixtures
assert fixtures[0].syncpoint_coordinator is fixtures[1].syncpoint_coordinator
try:
    raise syncpoint.TransactionAborted("no")
except TransactionAborted:
    pass
"""

COLOCATED_MODULES = {
    "participants/__init__.py": "",
    "participants/memory.py": "PLACE = 'a module that Syncpoint has too'",
    "saga/model.py": "PLACE = 'another one'",
}
TYPED = """
from coordinator import Coordinator
from coordinator.errors import TransactionAborted
from coordinator.participant import Meets
from participants.kafka.embedded import Broker
from participants.postgres import PostgreSQL
from saga.handles import Handle

accounts = PostgreSQL("accounts", "postgresql://localhost/accounts")
shop = Coordinator("memory:", cluster="shop", participants=[accounts])

@shop.transactional
async def pay(amount: int) -> str:
    return "paid"

async def main() -> None:
    try:
        reveal_type(await pay(5))
    except TransactionAborted as aborted:
        reveal_type(aborted.retryable)
"""


def test_application_can_own_legacy_module_names(present: Path, tmp_path: Path) -> None:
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
        "import saga.handles\n"
        "assert saga.handles is syncpoint.saga.handles\n"
    )
    run(both, program, cwd=tmp_path)


@pytest.mark.long
def test_mypy_resolves_legacy_names(present: Path, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(TYPED)
    output = run(
        present,
        *("-m", "mypy", "--strict", "--follow-imports=silent", "program.py"),
        cwd=tmp_path,
        variables={"MYPYPATH": str(present), "NO_COLOR": "1"},
    )
    assert [line.rpartition(" ")[2] for line in output.splitlines()[:2]] == ['"str"', '"bool"']


def test_version_is_the_same_in_package_wheel_and_command(present: Path, tmp_path: Path) -> None:
    code = "import syncpoint; print(syncpoint.__version__)"
    version = run(present, "-c", code, cwd=tmp_path).strip()
    assert (present / f"syncpoint-{version}.dist-info").is_dir()
    assert run(present, "-m", "syncpoint", "--version", cwd=tmp_path) == f"syncpoint {version}\n"


def test_legacy_names_are_the_same_objects(present: Path, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(IMPORT_BOTH_NAMES)
    for installed in (present, ROOT):  # a regular and an editable installation
        run(installed, tmp_path / "program.py", cwd=tmp_path)
    assert run(present, "-m", "coordinator", "--version", cwd=tmp_path) == run(
        present, "-m", "syncpoint", "--version", cwd=tmp_path
    )


def write_files(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)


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


EVERY_ALIAS = """
import importlib, pkgutil, sys
import typer, httpx, psycopg, aiokafka, pytest  # Libraries may install finders of their own.

hooks = [*sys.meta_path], [*sys.path_hooks], [*sys.path]
import syncpoint
assert not {"coordinator", "participants", "saga"} & sys.modules.keys()
assert hooks == (sys.meta_path, sys.path_hooks, sys.path)

checked = 0
for top in ("coordinator", "participants", "saga"):
    for info in pkgutil.walk_packages(importlib.import_module(top).__path__, f"{top}."):
        sys.path_importer_cache.clear()  # as libraries do that install a path hook
        module = importlib.import_module(info.name)
        if info.ispkg:
            for name in getattr(module, "__all__", ()):
                assert not getattr(getattr(module, name), "__module__", "").startswith(top)
        else:
            assert module is sys.modules[module.__spec__.name], info.name
            assert module.__name__.startswith("syncpoint."), info.name
            checked += 1
assert checked > 40
assert hooks[0] == sys.meta_path and hooks[2] == sys.path
assert "_AliasImporter" not in {type(pkgutil.get_importer(entry)).__name__ for entry in sys.path}
"""


def test_aliases_resolve_without_affecting_other_imports(present, tmp_path):
    run(present, "-c", EVERY_ALIAS, cwd=tmp_path)
    run(ROOT, "-c", EVERY_ALIAS, cwd=ROOT)


def test_main_module_runs_from_a_checkout(present):
    assert run(present, "-m", "coordinator", "--version", cwd=ROOT).startswith("syncpoint")


PUBLIC_CLASSES = """
import importlib, pickle, pathlib
classes = [
    value
    for package in ("coordinator", "coordinator.testing", "saga", "participants.http",
                    "participants.kafka", "participants.postgres")
    for module in [importlib.import_module(package)]
    for name in NAMES.get(package) or NAMES.setdefault(package, module.__all__)
    if isinstance(value := getattr(module, name), type)
]
"""


def test_pickles_of_0_1_0_resolve_to_the_current_classes(v0_1_0, present, tmp_path):
    dump = "pathlib.Path('classes').write_bytes(pickle.dumps(classes)); print(NAMES)"
    names = run(v0_1_0, "-c", f"NAMES = {{}}{PUBLIC_CLASSES}{dump}", cwd=tmp_path)
    load = "assert classes and pickle.loads(pathlib.Path('classes').read_bytes()) == classes"
    run(present, "-c", f"NAMES = {names}{PUBLIC_CLASSES}{load}", cwd=tmp_path)


OWNER = "OWNER = 'application'\nif __name__ == '__main__': print(OWNER)\n"
LAYOUTS = {
    "module": ({"saga.py": OWNER}, "saga"),
    "package": ({"saga/__init__.py": OWNER, "saga/__main__.py": OWNER}, "saga"),
    "namespace": ({"saga/model.py": OWNER, "saga/__main__.py": OWNER}, "saga.model"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_application_later_on_the_path_is_not_shadowed(layout, present, tmp_path):
    files, module = LAYOUTS[layout]
    write_files(tmp_path / "application", files)
    variables = {"PYTHONPATH": f"{present}{os.pathsep}{tmp_path / 'application'}"}
    program = f"import sys, {module}; print({module}.OWNER, 'syncpoint' in sys.modules)"
    assert run(present, "-c", program, cwd=tmp_path, variables=variables) == "application False\n"
    assert run(present, "-m", "saga", cwd=tmp_path, variables=variables) == "application\n"


EDITABLE_FINDER = """
import importlib.util, sys

class Finder:
    def find_spec(name, path, target=None):
        if name == "saga":
            return importlib.util.spec_from_file_location(name, "source/__init__.py")

sys.meta_path.append(Finder)
from saga import OWNER
"""


def test_application_behind_an_editable_finder_is_not_shadowed(present, tmp_path):
    write_files(tmp_path, {"source/__init__.py": OWNER})
    run(present, "-c", EDITABLE_FINDER, cwd=tmp_path)


def test_directory_without_init_coexists_with_the_aliases(present, tmp_path):
    write_files(tmp_path, {"saga/orders.py": OWNER, "saga/notes.txt": "text"})
    program = (
        "import importlib.resources, syncpoint\n"
        "from saga import Sagas, orders\n"
        "assert Sagas is syncpoint.Sagas and orders.OWNER\n"
        "assert (importlib.resources.files('saga') / 'notes.txt').read_text() == 'text'\n"
    )
    run(present, "-c", program, cwd=tmp_path)


def test_second_installation_on_the_path_is_not_taken_for_the_application(
    v0_1_0, present, tmp_path
):
    program = (
        f"import sys; sys.path += [{str(v0_1_0)!r}, {str(ROOT)!r}]\n"
        "import saga, syncpoint\n"
        "assert saga.Sagas is syncpoint.Sagas\n"
    )
    run(present, "-c", program, cwd=tmp_path)


CONCURRENT_IMPORT = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor

statement, function = sys.argv[1:]
pool, imports = ThreadPoolExecutor(1), []

def is_waiting_for_an_import():
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    return any("_ModuleLock.acquire" in frame.f_code.co_qualname for frame in frames.values())

def start_second_import(frame, kind, argument):
    if frame.f_code.co_name == function and not imports:
        sys.settrace(None)
        imports.append(pool.submit(exec, statement, {}))
        while not imports[0].done() and not is_waiting_for_an_import():
            pass

sys.settrace(start_second_import)
exec(statement, {})
imports[0].result()
"""


@pytest.mark.parametrize(
    ("statement", "function"),
    [
        ("from saga import Sagas", "load_package"),
        ("from saga import Sagas", "_alias_package"),
        ("from coordinator.errors import TransactionAborted", "_alias_module"),
    ],
)
def test_legacy_name_is_imported_by_two_threads(statement, function, present, tmp_path):
    run(present, "-c", CONCURRENT_IMPORT, statement, function, cwd=tmp_path)
