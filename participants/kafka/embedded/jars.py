"""Download the Apache Kafka jars from Maven Central into the user's cache, once and atomically.

`jars.txt` lists them in class path order, each with its SHA-256: the runtime dependencies of
`org.apache.kafka:kafka_2.13`, and `log4j-slf4j-impl`, without which a broker logs nothing, not even
fatal errors. Only demos and tests need this.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from syncpoint.coordinator.embedded.downloads import retry_download
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.extras import install_command
from syncpoint.coordinator.runtime.files import cache_directory, exclusive_file_lock, print_progress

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


def required_jars() -> tuple[Jar, ...]:
    """Return the entries of `jars.txt`, in order."""
    jars = []
    for line in _MANIFEST.read_text("utf-8").splitlines():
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
    cache = cache_directory()
    target = cache / f"kafka-{VERSION}"
    with exclusive_file_lock(cache / f"{target.name}.lock"):
        if not target.exists():
            _download_all(target, required_jars())
    return os.pathsep.join(str(target / jar.file_name) for jar in required_jars())


def _download_all(target: Path, jars: Sequence[Jar]) -> None:
    """Download and verify all jars in a staging directory, then rename it to `target`."""
    print_progress(
        f"downloading Apache Kafka {VERSION} from Maven Central, 43 MB in {len(jars)} jars, once"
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
