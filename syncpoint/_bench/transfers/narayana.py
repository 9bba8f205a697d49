"""Baseline: the same transfers with Narayana, WildFly's transaction manager, and its journal.

`Narayana.java` runs them in a child process, one database after the other. On first use, Maven
fetches the jars and compiles it into the user's cache.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, urlencode

import msgspec
from psycopg.conninfo import conninfo_to_dict

from syncpoint._bench.workload import (
    ACCOUNTS,
    BenchCase,
    BenchDatabases,
    Measurement,
    build_measurement,
    reset_databases,
    servers_cpu_seconds,
    verify_balances,
)
from syncpoint.coordinator.embedded.downloads import retry_download
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock, print_progress

NARAYANA = "narayana"
MAX_CONNECTIONS = 20
"""Connections per database, as in a WildFly pool. Further clients wait for one."""
JOURNAL_FLUSHES_PER_SECOND = 4000
"""About one flush per fsync of an SSD. At the default of 500, few clients wait for the timer."""
MAX_WARM_UP_SECONDS = 5.0
"""Limit of the warm-up, which otherwise lasts twice the measurement, for the JIT compiler."""

_MIN_JAVA_VERSION = 25
_PROGRAM = Path(__file__).with_name("Narayana.java")
_PROJECT = Path(__file__).with_name("narayana.pom.xml")


class _LoadResult(msgspec.Struct, frozen=True):
    """Result of one load period, as the Java program reports it. Times are in seconds."""

    elapsed: float
    cpu: float
    latencies: list[float]


class NarayanaBaseline:
    """Runs the Java program, building it first if necessary.

    Raises:
        ConfigurationError: Java, Maven or the jars are unavailable.
    """

    def __init__(self) -> None:
        java = _find_java()
        build = _find_or_build()
        class_path = os.pathsep.join((str(build / "classes"), str(build / "dependency" / "*")))
        self._command = (str(java), "-cp", class_path, _PROGRAM.stem)

    def measure(
        self, databases: BenchDatabases, clients: int, seconds: float, *, hot_row: bool = False
    ) -> Measurement:
        """Measure like `workload.measure`, with the same tables and the same verification."""
        reset_databases(databases)
        with self._running(databases, clients, 1 if hot_row else ACCOUNTS) as process:
            warm_up = _run_load(process, min(2 * seconds, MAX_WARM_UP_SECONDS))
            servers = servers_cpu_seconds(databases.processes)
            load = _run_load(process, seconds)
            servers_after = servers_cpu_seconds(databases.processes)
        verify_balances(databases, len(warm_up.latencies) + len(load.latencies), BenchCase.changes)
        return build_measurement(load.latencies, load.elapsed, load.cpu, (servers, servers_after))

    @contextmanager
    def _running(
        self, databases: BenchDatabases, clients: int, accounts: int
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Run the program. If it exits early, raise `TransactionError` with its last error line."""
        numbers = (clients, min(clients, MAX_CONNECTIONS), accounts, JOURNAL_FLUSHES_PER_SECOND)
        with (
            tempfile.TemporaryDirectory(prefix="syncpoint-bench-") as directory,
            Path(directory, "errors").open("w+b") as errors,
            # In a separate session, Ctrl-C reaches only the parent, which kills the child.
            subprocess.Popen(
                [*self._command, *map(str, numbers)],
                cwd=directory,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
            ) as process,
        ):
            try:
                _send_lines(process, *map(_jdbc_url, databases.urls))
                yield process
            except EOFError:
                process.wait()
                errors.seek(0)
                output = errors.read().decode(errors="replace").splitlines()
                last = [line for line in output if line.strip() and not line[0].isspace()][-1:]
                raise TransactionError(
                    f"the transfers with Narayana failed: {''.join(last) or 'no error output'}"
                ) from None
            finally:
                process.kill()


def _run_load(process: subprocess.Popen[bytes], seconds: float) -> _LoadResult:
    """Run transfers for `seconds`. Raise `EOFError` if the program has exited."""
    assert process.stdout is not None
    _send_lines(process, str(seconds))
    for line in process.stdout:
        if line.startswith(b"{"):  # Java itself may have warnings
            return msgspec.json.decode(line, type=_LoadResult)
    raise EOFError


def _send_lines(process: subprocess.Popen[bytes], *lines: str) -> None:
    """Write lines to the program's stdin. If it has exited, the next read detects that."""
    assert process.stdin is not None
    with suppress(BrokenPipeError):
        os.write(process.stdin.fileno(), "".join(f"{line}\n" for line in lines).encode())


def _jdbc_url(url: str) -> str:
    parameters = conninfo_to_dict(url)
    login = urlencode({"user": parameters["user"], "password": parameters["password"]})
    address = (
        f"{parameters['host']}:{parameters['port']}/{quote(str(parameters['dbname']), safe='')}"
    )
    return f"jdbc:postgresql://{address}?{login}"


def _find_java() -> Path:
    """Return the Java that Maven uses, which must be recent enough and include a compiler."""
    hint = f"install Maven and a JDK of Java {_MIN_JAVA_VERSION} or newer"
    if shutil.which("mvn") is None:
        raise ConfigurationError(f"there is no program `mvn`: {hint}")
    try:
        output = _run_maven("-version")
    except ConfigurationError as error:
        raise ConfigurationError(f"{error}: {hint}") from error
    match = re.search(
        r"Java version: (?:1\.)?(\d+).*?(?:runtime|Java home): ([^\n]+)", output, re.S
    )
    if match is None:
        raise ConfigurationError(f"`mvn -version` names no Java ({one_line(output)}): {hint}")
    home = Path(match[2].strip())
    if int(match[1]) < _MIN_JAVA_VERSION or not (home / "bin" / "javac").exists():
        raise ConfigurationError(
            f"Maven runs with Java {match[1]} in {home}: {hint}, and let JAVA_HOME name it"
        )
    return home / "bin" / "java"


def _find_or_build() -> Path:
    """Return the directory with the jars and classes, building it on first use."""
    content = _PROJECT.read_bytes() + _PROGRAM.read_bytes()
    target = cache_directory() / f"narayana-{hashlib.sha256(content).hexdigest()[:16]}"
    with exclusive_file_lock(target.with_suffix(".lock")):
        if not target.exists():
            _build(target)
    return target


def _build(target: Path) -> None:
    """Build in a temporary directory, then rename it to `target` atomically."""
    print_progress("fetching Narayana with Maven, 22 MB, and compiling its transfers, once")
    with tempfile.TemporaryDirectory(dir=target.parent, ignore_cleanup_errors=True) as directory:
        build = Path(directory) / "made"
        goals = ("compiler:compile", "dependency:copy-dependencies")
        retry_download(lambda: _run_maven("-q", "-f", str(_PROJECT), f"-Dmade={build}", *goals))
        build.rename(target)


def _run_maven(*arguments: str) -> str:
    """Run Maven and return its output, or raise `ConfigurationError` with its first error."""
    finished = subprocess.run(
        ["mvn", "-B", "-Dstyle.color=never", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
    )
    if finished.returncode:
        lines = finished.stdout.strip().splitlines()
        errors = [line.partition("[ERROR]")[2] for line in lines if "[ERROR]" in line]
        raise ConfigurationError(f"Maven failed: {one_line((errors or lines[-1:] or [''])[0])}")
    return finished.stdout
