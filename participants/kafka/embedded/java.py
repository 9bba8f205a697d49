"""What an embedded broker needs to start: jars, a Java command line and `server.properties`.

The JVM is the system's, or is installed from conda-forge. Class loading takes at least half of a
broker's startup time. For each JVM and set of jars, a broker is therefore run once to write a class
archive into the user's cache. The archive is optional: without it, startup is slower.

The jars are downloaded from Maven Central into the user's cache, once and atomically. `jars.txt`
lists them in class path order, each with its SHA-256: the runtime dependencies of
`org.apache.kafka:kafka_2.13`, and `log4j-slf4j-impl`, without which a broker logs nothing, not even
fatal errors. Only demos and tests need this.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.embedded.downloads import retry_download
from syncpoint.coordinator.errors import ConfigurationError, install_command, one_line
from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock, print_progress

# Jars.

VERSION = "4.4.0"
DIRECTORY_VARIABLE = "SYNCPOINT_KAFKA_JARS"
MIRROR_VARIABLE = "SYNCPOINT_MAVEN_REPOSITORY"
_MANIFEST = Path(__file__).with_name("jars.txt")
_MAX_CONCURRENT_DOWNLOADS = 4
_DOWNLOAD_TIMEOUT = 60
_MANUAL_INSTALL_HINT = (
    f"set {DIRECTORY_VARIABLE} to the `libs` directory of an unpacked Apache Kafka {VERSION}"
)


class Jar(msgspec.Struct, frozen=True):
    """One entry of `jars.txt`. `checksum` is the SHA-256 in hexadecimal."""

    group: str
    name: str
    version: str
    checksum: str

    @property
    def file_name(self) -> str:
        return f"{self.name}-{self.version}.jar"

    def __str__(self) -> str:
        return f"{self.group}:{self.name}:{self.version}"


def required_jars(manifest: Path = _MANIFEST) -> tuple[Jar, ...]:
    """Return the entries of `jars.txt`, or of another file in its format, in order."""
    jars = []
    for line in manifest.read_text("utf-8").splitlines():
        checksum, coordinates = line.split()
        group, name, version = coordinates.split(":")
        jars.append(Jar(group, name, version, checksum))
    return tuple(jars)


def class_path() -> str:
    """Return the value for `java -cp`, in a stable order, downloading the jars if necessary.

    Raises `ConfigurationError`, with the fix, if they cannot be obtained.
    """
    if configured := os.environ.get(DIRECTORY_VARIABLE):
        paths = sorted(Path(configured).glob("*.jar"))
        if not any(path.name.startswith("kafka_2.") for path in paths):
            raise ConfigurationError(
                f"{DIRECTORY_VARIABLE} is {configured!r}, which contains no kafka_2.*.jar: "
                "set it to the "
                f"`libs` directory of an unpacked Apache Kafka {VERSION}"
            )
        return os.pathsep.join(map(str, paths))
    return _cached_class_path(VERSION, required_jars())


def _cached_class_path(version: str, jars: Sequence[Jar]) -> str:
    cache = cache_directory()
    target = cache / f"kafka-{version}"
    with exclusive_file_lock(cache / f"{target.name}.lock"):
        if not target.exists():
            _download_all(target, version, jars)
    return os.pathsep.join(str(target / jar.file_name) for jar in jars)


def _download_all(target: Path, version: str, jars: Sequence[Jar]) -> None:
    """Download and verify all jars in a staging directory, then rename it to `target`."""
    print_progress(
        f"downloading Apache Kafka {version} from Maven Central, "
        f"about 45 MB in {len(jars)} jars, once"
    )
    staging = Path(tempfile.mkdtemp(dir=target.parent))
    try:
        with ThreadPoolExecutor(_MAX_CONCURRENT_DOWNLOADS) as workers:
            list(workers.map(lambda jar: _download(jar, staging), jars))
        shutil.rmtree(staging / "maven")
        staging.chmod(0o755)
        staging.rename(target)
    except BaseException:
        shutil.rmtree(staging, ignore_errors=True)
        raise


def _download(jar: Jar, directory: Path) -> None:
    try:
        from jgo.maven import MavenContext, PythonResolver
    except ImportError as error:
        raise ConfigurationError(
            "Apache Kafka's jars are downloaded with the package jgo: "
            f"{install_command('demo')}, or {_MANUAL_INSTALL_HINT}"
        ) from error
    mirror = os.environ.get(MIRROR_VARIABLE)
    maven = MavenContext(
        resolver=PythonResolver(),
        repo_cache=directory / "maven",
        remote_repos={"mirror": mirror} if mirror else None,
        timeout=_DOWNLOAD_TIMEOUT,
    )
    artifact = maven.project(jar.group, jar.name).at_version(jar.version).artifact()
    try:
        content: bytes = retry_download(lambda: artifact.resolve().read_bytes())
    except Exception as error:
        raise ConfigurationError(
            f"{jar} cannot be downloaded from {mirror or 'Maven Central'}: {one_line(error)}: "
            f"let this machine reach it once, name a mirror in {MIRROR_VARIABLE}, or "
            f"{_MANUAL_INSTALL_HINT}"
        ) from error
    checksum = hashlib.sha256(content).hexdigest()
    if checksum != jar.checksum:
        raise ConfigurationError(
            f"{jar} has SHA-256 {checksum} instead of {jar.checksum}; the download may be "
            "truncated: "
            f"try again, or {_MANUAL_INSTALL_HINT}"
        )
    (directory / jar.file_name).write_bytes(content)


# The JVM.

MIN_JAVA_RELEASE = 17
DEFAULT_JAVA_RELEASE = 25
_VERSION_TIMEOUT = 60.0
_FLAGS = (
    "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:+ExitOnOutOfMemoryError",
    "-Dlog4j2.level=WARN",
)  # fmt: skip

# From this release on, an archive does not need the base CDS archive, which some JVMs lack.
_AOT_CACHE_RELEASE = 25
# From this release on, warnings about Kafka's use of `Unsafe` would hide why a broker has ended.
_UNSAFE_WARNING_RELEASE = 24

Command = tuple[str, ...]
RunOnce = Callable[[Command, str], None]
"""Callback that starts and stops a broker with the given command and extra JVM option."""


class JavaRuntime(msgspec.Struct, frozen=True):
    """A `java` executable, its feature release (such as 17) and its `-version` output."""

    program: str
    release: int
    version: str


def java_command(run_once: RunOnce, jars: str | None = None) -> Command:
    """Return the `java` command up to, but not including, the main class.

    The first call downloads the jars and calls `run_once`, which is slow. Raises
    `ConfigurationError`, with the fix, if Java or Kafka cannot be obtained. `jars` is a class path
    to use instead of `class_path()`.
    """
    java = find_java()
    flags: Command = _FLAGS
    if java.release >= _UNSAFE_WARNING_RELEASE:
        flags += ("--sun-misc-unsafe-memory-access=allow",)
    command = (java.program, *flags, "-cp", jars or class_path())
    digest = hashlib.sha256(f"{java.version}\n{command}".encode()).hexdigest()
    record = "ArchiveClassesAtExit"
    use = "SharedArchiveFile"
    if java.release >= _AOT_CACHE_RELEASE:
        record = "AOTCacheOutput"
        use = "AOTCache"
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
            downloads.install_conda_package("openjdk", str(DEFAULT_JAVA_RELEASE), cache_directory())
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


# Broker configuration.

NO_TIMEOUT_MS = 2_147_483_647
"""The `transaction.max.timeout.ms` that mode `prepared` needs. Kafka's default is 900000."""


class BrokerPorts(msgspec.Struct, frozen=True):
    """A broker's node id, client port and controller port."""

    number: int
    port: int
    controller_port: int


def server_properties(node: BrokerPorts, nodes: Sequence[BrokerPorts]) -> dict[str, str]:
    """Return one broker's settings, tuned for fast startup and a small footprint."""
    broker = f"127.0.0.1:{node.port}"
    controller = f"127.0.0.1:{node.controller_port}"
    voters = ",".join(f"{voter.number}@127.0.0.1:{voter.controller_port}" for voter in nodes)
    replicas, in_sync = (3, 2) if len(nodes) >= 3 else (1, 1)
    return {
        "process.roles": "broker,controller",
        "node.id": str(node.number),
        "listeners": f"BROKER://{broker},CONTROLLER://{controller}",
        "listener.security.protocol.map": "BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "BROKER",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": voters,
        "log.dirs": "data",
        "auto.create.topics.enable": "false",
        "default.replication.factor": str(replicas),
        "min.insync.replicas": str(in_sync),
        "offsets.topic.num.partitions": "4",
        "offsets.topic.replication.factor": str(replicas),
        "transaction.state.log.num.partitions": "4",
        "transaction.state.log.replication.factor": str(replicas),
        "transaction.state.log.min.isr": str(in_sync),
        "transaction.max.timeout.ms": str(NO_TIMEOUT_MS),
        "group.initial.rebalance.delay.ms": "0",
        "log.cleaner.dedupe.buffer.size": "2097152",
        "broker.session.timeout.ms": "3000",
        "broker.heartbeat.interval.ms": "500",
    }


def new_cluster_id() -> str:
    """Generate a cluster id. It never starts with a dash, which Kafka's tools read as an option."""
    return "k" + base64.urlsafe_b64encode(secrets.token_bytes(16)).decode().rstrip("=")[1:]
