"""Obtaining the jars and Java for embedded brokers, and the errors when that fails."""

from __future__ import annotations

import gc
import hashlib
import os
import re
import threading
import warnings
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.kafka.embedded import java
from syncpoint.participants.kafka.embedded.java import Jar, find_java, java_command
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.coordinator.conda_channel import add_package

CONTENT = {"first": b"classes of the first", "second": b"classes of the second"}
JARS = tuple(
    Jar("org.example", name, "1.0", hashlib.sha256(content).hexdigest())
    for name, content in CONTENT.items()
)


class QuietHandler(SimpleHTTPRequestHandler):
    failures = 0
    """Number of upcoming requests that fail."""

    def do_GET(self) -> None:
        if QuietHandler.failures:
            QuietHandler.failures -= 1
            self.send_error(503)
        else:
            super().do_GET()

    def log_message(self, *what: object) -> None:
        """Do not log requests."""


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Serve a directory as a Maven repository with `JARS`, and configure it as the mirror."""
    root = tmp_path / "repository"
    for name, content in CONTENT.items():
        directory = root / "org" / "example" / name / "1.0"
        directory.mkdir(parents=True)
        (directory / f"{name}-1.0.jar").write_bytes(content)
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(QuietHandler, directory=str(root))
    ) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        monkeypatch.setenv(java.MIRROR_VARIABLE, f"http://127.0.0.1:{server.server_port}")
        yield root
        server.shutdown()
        thread.join()
    with warnings.catch_warnings():  # jgo leaves an unexpected response unclosed
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty user cache, and a jar list with two entries."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv(java.DIRECTORY_VARIABLE, raising=False)
    monkeypatch.setattr(java, "required_jars", lambda: JARS)
    monkeypatch.setattr(downloads, "RETRY_DELAYS", (0.0, 0.0, 0.0))
    return tmp_path / "cache" / "syncpoint"


def remaining_files(cache: Path) -> list[str]:
    return sorted(path.name for path in cache.iterdir() if path.suffix != ".lock")


class TestJars:
    def test_jar_list_is_sorted_and_unique(self) -> None:
        names = [jar.file_name for jar in java.required_jars()]
        assert len(set(names)) == len(names) == 45
        assert {"kafka_2.13-4.4.0.jar", "log4j-slf4j-impl-2.25.5.jar"} < set(names)
        assert list(map(str, java.required_jars())) == sorted(map(str, java.required_jars()))

    def test_jars_are_downloaded_once(
        self, repository: Path, cache: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        class_path = java.class_path()
        contents = [Path(jar_path).read_bytes() for jar_path in class_path.split(os.pathsep)]
        assert contents == list(CONTENT.values())
        assert "downloading Apache Kafka 4.4.0" in capsys.readouterr().err
        for path in repository.rglob("*.jar"):
            path.unlink()
        assert java.class_path() == class_path
        assert capsys.readouterr().err == ""

    def test_transient_repository_failure_is_retried(
        self, repository: Path, cache: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(QuietHandler, "failures", 2)
        contents = [Path(jar_path).read_bytes() for jar_path in java.class_path().split(os.pathsep)]
        assert contents == list(CONTENT.values())

    def test_checksum_mismatch_is_rejected_and_not_cached(
        self, repository: Path, cache: Path
    ) -> None:
        (repository / "org/example/second/1.0/second-1.0.jar").write_bytes(b"classes of")
        with pytest.raises(ConfigurationError, match=r"org.example:second:1.0 has SHA-256"):
            java.class_path()
        assert remaining_files(cache) == []

    def test_missing_jar_is_reported_with_fixes(self, repository: Path, cache: Path) -> None:
        (repository / "org/example/second/1.0/second-1.0.jar").unlink()
        with pytest.raises(ConfigurationError, match=r"org.example:second:1.0 cannot be") as raised:
            java.class_path()
        assert java.DIRECTORY_VARIABLE in str(raised.value)
        assert java.MIRROR_VARIABLE in str(raised.value)
        assert "\n" not in str(raised.value)
        assert remaining_files(cache) == []

    def test_unreachable_repository_is_reported(
        self, cache: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv(java.MIRROR_VARIABLE, f"http://{CLOSED_ADDRESS}")
        with pytest.raises(ConfigurationError, match=f"from http://{CLOSED_ADDRESS}: .*refused"):
            java.class_path()

    def test_jar_directory_can_be_configured(
        self, cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv(java.DIRECTORY_VARIABLE, str(tmp_path))
        with pytest.raises(ConfigurationError, match=r"contains no kafka_2"):
            java.class_path()
        for name in ("kafka_2.13-4.4.0.jar", "a.jar"):
            (tmp_path / name).touch()
        expected = f"{tmp_path}/a.jar{os.pathsep}{tmp_path}/kafka_2.13-4.4.0.jar"
        assert java.class_path() == expected

    def test_cache_creation_failure_is_reported(
        self, cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        (tmp_path / "file").touch()
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
        with pytest.raises(ConfigurationError, match=r"file/syncpoint .*XDG_CACHE_HOME"):
            java.class_path()


class TestClassArchive:
    """`java_command` caches the recorded class archive, and works without one."""

    @pytest.fixture(autouse=True)
    def kafka(self, cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        (tmp_path / "kafka_2.13-4.4.0.jar").touch()
        monkeypatch.setenv(java.DIRECTORY_VARIABLE, str(tmp_path))

    def test_archive_is_recorded_once(self, cache: Path) -> None:
        recorded: list[str] = []

        def record(command: tuple[str, ...], java_option: str) -> None:
            recorded.append(java_option)
            Path(java_option.partition("=")[2]).write_text("classes")

        first, second = java_command(record), java_command(record)
        assert first == second
        assert len(recorded) == 1
        assert re.search(f"={cache}/kafka-classes-[0-9a-f]{{16}} ", " ".join(first))

    def test_failed_recording_leaves_no_files_and_is_not_retried(self) -> None:
        tries: list[str] = []

        def fail(command: tuple[str, ...], java_option: str) -> None:
            tries.append(java_option)
            Path(java_option.partition("=")[2]).write_text("half of the classes")
            raise ConfigurationError("the broker ended")

        command = java_command(fail)
        assert java_command(fail) == command
        assert len(tries) == 1
        assert not any("kafka-classes" in argument for argument in command)

    def test_read_only_cache_is_tolerated(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        (tmp_path / "file").touch()
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
        command = java_command(lambda *_: None)
        assert command[-1] == str(tmp_path / "kafka_2.13-4.4.0.jar")


class TestJava:
    @pytest.fixture(autouse=True)
    def nothing_there(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delenv("JAVA_HOME", raising=False)
        monkeypatch.setenv("PATH", str(tmp_path / "path"))
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        monkeypatch.setenv("RATTLER_CACHE_DIR", str(tmp_path / "rattler"))
        monkeypatch.setattr(downloads, "CHANNEL", (tmp_path / "channel").as_uri())
        monkeypatch.setattr(downloads, "RETRY_DELAYS", (0.0, 0.0, 0.0))

    def install(self, directory: Path, version: str) -> Path:
        program = directory / "java"
        directory.mkdir(parents=True)
        program.write_text(f"#!/bin/sh\necho 'openjdk version \"{version}\"' >&2\n")
        program.chmod(0o755)
        return program

    def test_java_home_takes_precedence(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self.install(tmp_path / "path", "21.0.1")
        monkeypatch.setenv("JAVA_HOME", str(tmp_path / "home"))
        program = self.install(tmp_path / "home" / "bin", "17.0.15")
        assert find_java().program == str(program)

    def test_too_old_java_is_skipped(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("JAVA_HOME", str(tmp_path / "home"))
        self.install(tmp_path / "home" / "bin", "1.8.0_402")
        program = self.install(tmp_path / "path", "17")
        assert find_java().program == str(program)

    def test_conda_forge_is_fallback_without_system_java(self, tmp_path: Path) -> None:
        script = "#!/bin/sh\necho 'openjdk version \"25.0.2-internal\"'\n"
        add_package(tmp_path / "channel", "openjdk", "25.0.2", "java", script)
        runtime = find_java()
        assert runtime.program == str(tmp_path / "cache/syncpoint/openjdk-25/bin/java")
        assert 'version "25' in runtime.version

    def test_missing_java_is_reported_with_fixes(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        with pytest.raises(
            ConfigurationError,
            match=r"and there is none: .*JAVA_HOME.* could not install openjdk 25 ",
        ):
            find_java()
        monkeypatch.setenv("JAVA_HOME", str(tmp_path / "home"))
        self.install(tmp_path / "path", "11.0.2")
        with pytest.raises(
            ConfigurationError, match=r"of JAVA_HOME does not run: .*; .*of PATH is Java 11: "
        ) as raised:
            find_java()
        assert "\n" not in str(raised.value)
