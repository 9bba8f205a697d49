"""Follow a Dockerfile in a directory, and run its commands as processes of this machine."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import venv
from collections.abc import Mapping, Sequence
from pathlib import Path
from string import Template

from docker.utils.build import tar

from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.participants.postgres.embedded import find_binaries
from tests.integration.docker import loopback_ports
from tests.support.servers.ports import is_listening
from tests.support.tools import ROOT
from tests.support.waiting import until_blocking

_IMAGE_PATHS = re.compile(r"(?<![\w/])/(opt|source)\b")
_CONTAINER_PATHS = re.compile(r"(?<![\w/])/(etc/syncpoint|var/lib/syncpoint|tmp(?=/\w+\.pem))")


def copy_context(source: Path, target: Path) -> None:
    """Copy the files that Docker's client library would send to the engine."""
    lines = (source / ".dockerignore").read_text().splitlines()
    patterns = [line for line in lines if line and not line.startswith("#")]
    with tar(str(source), exclude=patterns) as file, tarfile.open(fileobj=file) as archive:
        archive.extractall(target)


class Image:
    """The files and settings that a Dockerfile produces. An unknown instruction fails the test."""

    def __init__(self, directory: Path, context: Path, dockerfile: str) -> None:
        self.entrypoint: list[str] = []
        self.command: list[str] = []
        self.healthcheck: list[str] = []
        self.environment: dict[str, str] = {}
        self.workdir = "/"
        self._directory = directory
        self._root = directory / "root"
        self._stage = ""
        copy_context(context, directory / "context")
        venv.create(directory / "python", with_pip="RUN pip" in dockerfile, symlinks=True)
        for line in dockerfile.replace("\\\n", " ").splitlines():
            if line and not line.startswith("#"):
                self._follow(*line.split(maxsplit=1))

    def relocate(self, text: str) -> str:
        """Replace the image's absolute paths with their places on this machine."""
        return _IMAGE_PATHS.sub(rf"{self._root}\g<0>", text)

    def _follow(self, instruction: str, argument: str) -> None:
        match instruction:
            case "FROM":
                self._begin_stage(argument.partition(" AS ")[2])
            case "WORKDIR":
                self.workdir = argument
                self._path(argument).mkdir(parents=True, exist_ok=True)
            case "COPY":
                self._copy(*argument.split())
            case "RUN":
                self._run(argument)
            case "ENV":
                for assignment in shlex.split(self.relocate(argument)):
                    name, _, value = assignment.partition("=")
                    self.environment[name] = Template(value).substitute(self.environment)
            case "ENTRYPOINT":
                self.entrypoint = json.loads(argument)
            case "CMD":
                self.command = json.loads(argument)
            case "HEALTHCHECK":
                self.healthcheck = json.loads(argument.partition("CMD")[2])
            case _:
                assert instruction in ("USER", "EXPOSE"), instruction

    def _path(self, path: str) -> Path:
        return self._root / Path(self.workdir, path).relative_to("/")

    def _begin_stage(self, name: str) -> None:
        if self._stage:
            self._root.rename(self._directory / self._stage)
        self._root.mkdir()
        self._stage = name
        self.workdir = "/"
        self.environment = {"PATH": f"{self._directory}/python/bin:{os.defpath}"}

    def _copy(self, *arguments: str) -> None:
        *sources, target = arguments
        origin = "context"
        if sources[0].startswith("--from="):
            origin = sources.pop(0).removeprefix("--from=")
        for name in sources:
            source = self._directory / origin / name.lstrip("/")
            if source.is_dir():
                shutil.copytree(source, self._path(target), symlinks=True, dirs_exist_ok=True)
            else:
                shutil.copy(source, self._path(target))

    def _run(self, command: str) -> None:
        if command.startswith(("apt-get ", "useradd ")):  # these would change this machine
            if client := re.search(r"postgresql-client-(\d+)", command):
                program = find_binaries(int(client[1])) / "pg_dump"
                (self._directory / "python/bin/pg_dump").symlink_to(program)
            return
        assert re.match(r"python -m venv |(\S*pip )?install ", command), command
        options = {"PIP_CONSTRAINT": (ROOT / "constraints.txt").as_uri(), "PIP_COMPILE": "0"}
        result = subprocess.run(
            ["sh", "-c", self.relocate(command)],
            cwd=self._path("."),
            env={**os.environ, **self.environment, **options, "PYTHONPATH": ""},
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, result.stdout + result.stderr


class Container:
    """A process of an image, whose `port` is published as `published_port` on 127.0.0.1."""

    def __init__(
        self, image: Image, directory: Path, port: int, environment: Mapping[str, str]
    ) -> None:
        (self.published_port,) = free_ports(1)
        self.image = image
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("tmp", "etc/syncpoint", "var/lib/syncpoint"):
            (directory / name).mkdir(mode=0o700, parents=True)
        shutil.copy(loopback_ports.__file__, directory / "sitecustomize.py")
        self._workdir = self.relocate(image.workdir)
        self._environment = {
            **{name: self.relocate(value) for name, value in image.environment.items()},
            "HOSTNAME": "3f4e8a9b2c1d",
            **environment,
            "TMPDIR": str(directory / "tmp"),
            "PYTHONPATH": str(directory),
            "CONTAINER_PORT": str(port),
            "PUBLISHED_PORT": str(self.published_port),
        }
        # Without the redirection, a command would listen on every interface of this machine.
        self.run("python", "-c", "from sitecustomize import redirect_port")

    @property
    def requested_address(self) -> str:
        """The address on which the command asked to listen."""
        return (self._directory / "address").read_text()

    def relocate(self, text: str) -> str:
        """Replace the container's absolute paths with their places on this machine."""
        return self.image.relocate(_CONTAINER_PATHS.sub(rf"{self._directory}\g<0>", text))

    def mount_file(self, path: str, text: str) -> None:
        (self._directory / path.lstrip("/")).write_text(self.relocate(text))

    def mount_volume(self, path: str, volume: Path) -> None:
        volume.mkdir(mode=0o700, exist_ok=True)
        target = self._directory / path.lstrip("/")
        target.rmdir()
        target.symlink_to(volume)

    def start(self, command: Sequence[str]) -> None:
        arguments = [self.relocate(argument) for argument in command]
        self._process = subprocess.Popen(arguments, cwd=self._workdir, env=self._environment)

    def wait_until_healthy(self, healthcheck: Sequence[str]) -> None:
        def is_healthy() -> bool:
            assert self._process and self._process.poll() is None, "the command has exited"
            return is_listening(self.published_port) and not self.execute(*healthcheck).returncode

        until_blocking(is_healthy)

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a further command, like `docker exec`."""
        arguments = [self.relocate(argument) for argument in command]
        result = subprocess.run(
            arguments, cwd=self._workdir, env=self._environment, capture_output=True, text=True
        )
        sys.stderr.write(result.stderr)
        return result

    def run(self, *command: str) -> str:
        """Return the output of a command that must succeed."""
        result = self.execute(*command)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def stop(self) -> int:
        """Send SIGTERM, like `docker stop`, and return the exit code."""
        assert self._process
        self._process.terminate()
        return self._process.wait()

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()
