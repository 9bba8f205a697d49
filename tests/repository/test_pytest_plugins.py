"""The plugins that select, schedule and prepare this suite, and that report its timeouts."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.areas import RELATED_DIRECTORIES, TESTS, area_names, is_in_area
from tests.support.programs import needed_programs
from tests.support.tools import run_tool

HANGING = """
import asyncio, contextlib, os, signal, threading
from tests.support import task_stacks

task_stacks.REPEAT_SECONDS = 0.5

async def innermost():
    await asyncio.Event().wait()

@contextlib.asynccontextmanager
async def closing():
    yield
    await innermost()

async def in_other_thread(started):
    asyncio.get_running_loop().call_soon(started.set)
    await innermost()

def test_hang():
    async def hang():
        asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGALRM)
        async with closing():
            pass

    started = threading.Event()
    threading.Thread(target=asyncio.run, args=[in_other_thread(started)], daemon=True).start()
    started.wait()
    asyncio.run(hang())
"""

HANGING_FIXTURE = """
import signal, pytest

pytestmark = pytest.mark.xdist_group("server")

@pytest.fixture
def server():
    signal.raise_signal(signal.SIGALRM)

def test_breaks_server():
    raise RuntimeError("the cause")

@pytest.mark.parametrize("number", range(5))
def test_uses_server(server, number):
    pass
"""

FAILURE_WITH_TEARDOWN = """
import os, signal, pytest

@pytest.fixture
def server():
    yield
    {teardown}

def test_fails(server):
    raise RuntimeError("the cause")
"""

CONFTEST = """
import os, pathlib, pytest

@pytest.fixture(scope="session")
def note():
    with (pathlib.Path(__file__).parent / f"{os.getpid()}.notes").open("a", buffering=1) as file:
        yield lambda text: print(text, file=file)

@pytest.fixture(scope="session")
def kafka_brokers(note):
    note("start")
    yield
    note("stop")
"""


def run_pytest(directory: Path, *arguments: str, code: int = 0) -> str:
    (directory / "pytest.ini").touch()
    plugins = ("-p", "no:hypothesispytest", "-p", "no:anyio", "-p", "no:asyncio")
    return run_tool("pytest", *plugins, *arguments, str(directory), codes=[code])


def test_timeout_reports_await_chains_of_all_loops(tmp_path: Path) -> None:
    """The timeout first expires in a callback, where asyncio swallows the failure."""
    (tmp_path / "test_hang.py").write_text(HANGING)
    output = run_pytest(tmp_path, "-p", "tests.support.task_stacks", "--timeout=3600", code=1)
    assert "Failed: Timeout" in output
    section = re.split(r"\n[-+=]{3}", output.partition("Captured asyncio tasks")[2])[0]
    _, *tasks = section.split("\nTask ")
    assert sorted(re.findall(r"line \d+, in (\w+)", task) for task in tasks) == [
        ["hang", "__aexit__", "closing", "innermost", "wait"],
        ["in_other_thread", "innermost", "wait"],
    ]


@pytest.mark.parametrize(("workers", "code"), [("0", 1), ("2", 2)])
def test_timeout_ends_run_and_reports_earlier_failure(
    tmp_path: Path, workers: str, code: int
) -> None:
    (tmp_path / "test_hang.py").write_text(HANGING_FIXTURE)
    options = ("--timeout=3600", "-n", workers, "--dist", "loadgroup")
    output = run_pytest(tmp_path, "-p", "tests.support.task_stacks", *options, code=code)
    assert "RuntimeError: the cause" in output
    assert "stopping after the timeout of test_hang.py::test_uses_server[0]" in output
    assert output.count("Failure in the call of test_hang.py::test_breaks_server") == 1
    assert "1 failed, 1 error" in output


def test_teardown_of_failed_test_has_timeout(tmp_path: Path) -> None:
    source = FAILURE_WITH_TEARDOWN.format(teardown="signal.raise_signal(signal.SIGALRM)")
    (tmp_path / "test_hang.py").write_text(source)
    output = run_pytest(tmp_path, "-p", "tests.support.task_stacks", "--timeout=3600", code=1)
    assert "RuntimeError: the cause" in output
    assert "Failed: Timeout" in output


def test_killed_run_has_named_its_failure(tmp_path: Path) -> None:
    (tmp_path / "test_exit.py").write_text(FAILURE_WITH_TEARDOWN.format(teardown="os._exit(9)"))
    output = run_pytest(tmp_path, "-p", "tests.support.task_stacks", "-q", code=9)
    assert "Failure in the call of test_exit.py::test_fails" in output


def test_kafka_modules_run_first_in_one_worker_which_then_stops_broker(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for name, fixture in {"a": "", "b": "kafka_brokers", "c": "kafka_brokers", "d": ""}.items():
        source = f"def test_it(note, {fixture}): note({name!r})"
        (tmp_path / f"test_{name}.py").write_text(source)
    plugins = ("-p", "tests.support.scheduling", "-p", "tests.support.areas")
    run_pytest(tmp_path, *plugins, "-n", "2", "--dist", "loadgroup", "--no-loadscope-reorder")
    workers = sorted(path.read_text().split() for path in tmp_path.glob("*.notes"))
    assert workers == [["a"], ["start", "b", "c", "stop", "d"]]


def test_every_area_has_tests() -> None:
    modules = [path.relative_to(TESTS).as_posix() for path in TESTS.rglob("test_*.py")]
    for area in area_names():
        assert any(is_in_area(module, area) for module in modules), area


@pytest.mark.parametrize(
    ("module", "areas"),
    [
        ("unit/participants/postgres/test_pool.py", ["postgres", "unit"]),
        ("integration/conformance/test_mysql_api.py", ["conformance", "integration"]),
        ("integration/postgres/log/test_size.py", ["integration", "log", "postgres", "stores"]),
        ("unit/operations/lra/test_codec.py", ["lra", "unit"]),
        ("unit/saga/test_handles.py", ["sagas", "unit"]),
        ("faults/crash/test_kafka_crash.py", ["faults"]),
    ],
)
def test_module_belongs_to_areas(module: str, areas: list[str]) -> None:
    assert [area for area in area_names() if is_in_area(module, area)] == areas


@pytest.mark.parametrize("area", RELATED_DIRECTORIES)
def test_related_directories_of_area_have_tests(area: str) -> None:
    for directory in RELATED_DIRECTORIES[area]:
        assert list((TESTS / directory).rglob("test_*.py")), directory


@pytest.mark.parametrize(
    ("test", "fixtures", "source", "programs"),
    [
        ("tests/unit/test_kafka.py::test_it", [], "Brokers()", []),
        ("tests/integration/test_a.py::test_it", ["tmp_path"], "", []),
        ("tests/integration/test_a.py::test_it", ["postgres_servers"], "", ["PostgreSQL"]),
        ("tests/integration/test_a.py::test_it[consul]", [], "", ["Consul"]),
        ("tests/integration/test_a.py::test_it[etcd://host]", [], "", []),
        ("tests/integration/test_a.py::test_it", ["new_brokers"], "", ["Kafka"]),
        ("tests/integration/test_a.py::test_it", [], "run_two_servers()", ["PostgreSQL"]),
    ],
    ids=["unit", "no server", "fixture", "parameter", "URL", "factory", "source"],
)
def test_only_programs_of_selected_tests_are_needed(
    tmp_path: Path, test: str, fixtures: list[str], source: str, programs: list[str]
) -> None:
    (module := tmp_path / "test_a.py").write_text(source)
    item = SimpleNamespace(nodeid=test, fixturenames=fixtures, path=module)
    assert needed_programs([item]) == programs
