"""Build the Java command line for Kafka: the JVM, its flags and the class path.

The JVM is the system's, or is installed from conda-forge. Class loading takes at least half of a
broker's startup time. For each JVM and set of jars, a broker is therefore run once to write a class
archive into the user's cache. The archive is optional: without it, startup is slower.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec

from syncpoint.coordinator.embedded import conda
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.runtime.files import cache_directory, exclusive_file_lock, print_progress

from . import jars

MIN_JAVA_RELEASE = 17
DEFAULT_JAVA_RELEASE = 25
_VERSION_TIMEOUT = 60.0
_FLAGS = (
    "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:+ExitOnOutOfMemoryError",
    "-Dlog4j2.level=WARN",
)  # fmt: skip

# From this release on, an archive does not need the base CDS archive, which some JVMs lack.
_AOT_CACHE_RELEASE = 25

Command = tuple[str, ...]
RunOnce = Callable[[Command, str], None]
"""Callback that starts and stops a broker with the given command and extra JVM option."""


class JavaRuntime(msgspec.Struct, frozen=True):
    """A `java` executable, its feature release (such as 17) and its `-version` output."""

    program: str
    release: int
    version: str


def java_command(run_once: RunOnce) -> Command:
    """Return the `java` command up to, but not including, the main class.

    The first call downloads the jars and calls `run_once`, which is slow. Raises
    `ConfigurationError`, with the fix, if Java or Kafka cannot be obtained.
    """
    java = find_java()
    command = (java.program, *_FLAGS, "-cp", jars.class_path())
    digest = hashlib.sha256(f"{java.version}\n{command}".encode()).hexdigest()
    record, use = "ArchiveClassesAtExit", "SharedArchiveFile"
    if java.release >= _AOT_CACHE_RELEASE:
        record, use = "AOTCacheOutput", "AOTCache"
    with suppress(ConfigurationError, OSError):
        archive = cache_directory() / f"kafka-classes-{digest[:16]}"
        with exclusive_file_lock(archive.with_suffix(".lock")):
            if not archive.exists():
                _create_archive(archive, lambda file: run_once(command, f"-XX:{record}={file}"))
        if archive.stat().st_size:
            return (java.program, f"-XX:{use}={archive}", *command[1:])
    return command


def _create_archive(archive: Path, write: Callable[[Path], None]) -> None:
    """Create the class archive. On failure, leave an empty file so that it is not retried."""
    print_progress("preparing Apache Kafka for quick starts, once")
    staging = archive.with_suffix(".new")
    try:
        write(staging)
    except ConfigurationError:
        staging.unlink(missing_ok=True)
    staging.touch()
    staging.rename(archive)


def find_java() -> JavaRuntime:
    """Return the first recent enough JVM from JAVA_HOME, PATH or conda-forge.

    The first use of conda-forge downloads about 180 MB. Raises `ConfigurationError` that lists the
    unsuitable JVMs and the fix.
    """
    problems: list[str] = []
    for source, program in _candidates():
        version = _read_version(program)
        release = _parse_release(version)
        if release is not None and release >= MIN_JAVA_RELEASE:
            return JavaRuntime(program, release, version)
        problem = f"is Java {release}" if release else f"does not run: {version or 'no output'}"
        problems.append(f"{program} of {source} {problem}")
    try:
        program = str(
            conda.ensure_installed("openjdk", str(DEFAULT_JAVA_RELEASE), cache_directory())
            / "bin"
            / "java"
        )
    except ConfigurationError as error:
        summary = "; ".join(problems) or "there is none"
        raise ConfigurationError(
            f"Apache Kafka needs Java {MIN_JAVA_RELEASE} or newer, and {summary}: install "
            "one and let "
            f"JAVA_HOME or PATH name it; {error}"
        ) from error
    return JavaRuntime(program, DEFAULT_JAVA_RELEASE, _read_version(program))


def _candidates() -> list[tuple[str, str]]:
    """Return (environment variable, executable) for each JVM that the environment names."""
    candidates: list[tuple[str, str]] = []
    if home := os.environ.get("JAVA_HOME"):
        candidates.append(("JAVA_HOME", str(Path(home) / "bin" / "java")))
    if on_path := shutil.which("java"):
        candidates.append(("PATH", on_path))
    return candidates


@cache
def _read_version(program: str) -> str:
    """Return the output of `java -version`, or the error from running it."""
    try:
        finished = subprocess.run(
            [program, "-version"],
            capture_output=True,
            text=True,
            check=False,
            timeout=_VERSION_TIMEOUT,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return one_line(error)
    return finished.stdout + finished.stderr


def _parse_release(version: str) -> int | None:
    """Parse the release: 17 for `openjdk version "17.0.15"`, 8 for `java version "1.8.0"`."""
    matched = re.search(r'version "(?:1\.)?(\d+)', version)
    return int(matched.group(1)) if matched else None
