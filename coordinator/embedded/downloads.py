"""Downloads of conda-forge and Debian packages for demos and tests, without root or Docker.

A download is retried after a brief network failure.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from time import sleep

from ..errors import ConfigurationError, install_command, one_line
from ..runtime.posix import exclusive_file_lock, print_progress

CHANNEL = "conda-forge"
RETRY_DELAYS = (1.0, 2.0, 4.0)
"""Seconds to wait before each retry."""


def retry_download[T](download: Callable[[], T]) -> T:
    """Call `download`, retrying after each of `RETRY_DELAYS`. The last error propagates.

    An `ImportError` is raised immediately, because waiting does not install a missing package.
    """
    for delay in RETRY_DELAYS:
        try:
            return download()
        except ImportError:
            raise
        except Exception as error:
            print_progress(
                f"a download failed and is tried again in {delay:g} s: {one_line(error)}"
            )
            sleep(delay)
    return download()


def install_conda_package(package: str, release: str, cache: Path) -> Path:
    """Return the installation prefix of the newest version that begins with `release`.

    The package and its dependencies are installed below `cache` on first use, and never updated.
    Raises `ConfigurationError` with the reason if that fails.

    The package `py-rattler` solves, downloads and installs. It uses the settings that it shares
    with other conda tools, such as mirrors.
    """
    target = cache / f"{package}-{release}"
    with exclusive_file_lock(cache / f"{target.name}.lock"):
        if not target.exists():
            _install(package, release, target)
    return target


def _install(package: str, release: str, target: Path) -> None:
    """Install into a temporary directory, and rename that to `target` atomically."""

    async def download(staging: Path, abandoned: Future[None]) -> None:
        task = asyncio.create_task(_download_conda_package(package, release, staging, target))
        interruption = asyncio.wrap_future(abandoned)
        interruption.add_done_callback(lambda _: task.cancel())
        try:
            await task
        finally:
            interruption.cancel()  # detaches it from this loop, which is about to close

    def install() -> None:
        with (
            tempfile.TemporaryDirectory(dir=target.parent, ignore_cleanup_errors=True) as directory,
            ThreadPoolExecutor(1) as executor,  # the caller's thread may run an event loop
        ):
            staging = Path(directory)
            abandoned: Future[None] = Future()
            try:
                executor.submit(asyncio.run, download(staging, abandoned)).result()
            finally:
                abandoned.cancel()  # or Ctrl-C would wait for the whole download
            (staging / "programs").rename(target)

    try:
        retry_download(install)
    except ImportError as error:
        raise ConfigurationError(
            f"the package py-rattler is missing: {install_command('demo')}"
        ) from error
    except Exception as error:
        raise ConfigurationError(
            f"could not install {package} {release} from {CHANNEL}: {one_line(error)}"
        ) from error


async def _download_conda_package(package: str, release: str, staging: Path, target: Path) -> None:
    from rattler import VirtualPackage, install, solve

    records = await solve(
        [CHANNEL], [f"{package}={release}"], virtual_packages=VirtualPackage.detect()
    )
    megabytes = sum(record.size or 0 for record in records) // 1_000_000
    print_progress(f"downloading {package} {release} from {CHANNEL}, {megabytes} MB, once")
    await install(
        records,
        target_prefix=staging / "programs",
        cache_dir=staging / "packages",
        alternative_target_prefix=target,
        show_progress=False,
    )


def unpack_debian_package(package: str, directory: Path) -> Path:
    """Unpack a package and the libraries that it needs and this machine lacks.

    Returns the root of the unpacked files, inside `directory`; nothing is installed. If the machine
    has no package lists yet, as in a new container, they are fetched into the same directory.
    Raises `ConfigurationError` on failure.
    """
    if shutil.which("apt-get") is None or shutil.which("dpkg-deb") is None:
        raise ConfigurationError("Debian's apt-get and dpkg-deb are not available")
    print_progress(f"downloading Debian's package {package}, once")
    packages = [package]
    unpacked = directory / "unpacked"
    for name in packages:  # the list grows during the loop
        archive = _download_debian_package(name, directory)
        run_command(directory, "dpkg-deb", "-x", str(archive), str(unpacked))
        packages += [library for library in _missing_libraries(archive) if library not in packages]
    return unpacked


def run_command(directory: Path, *command: str, env: Mapping[str, str] | None = None) -> str:
    """Run a command and return its stdout. Raises `ConfigurationError` with its last output."""
    finished = subprocess.run(
        command,
        cwd=directory,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        check=False,
    )
    if finished.returncode:
        output = (finished.stdout + finished.stderr).strip().splitlines()
        raise ConfigurationError(f"{' '.join(command[:3])}: {one_line(' '.join(output[-2:]))}")
    return finished.stdout


def _download_debian_package(package: str, directory: Path) -> Path:
    """Download a package's archive, with fresh package lists if the machine's own fail."""
    try:
        run_command(directory, "apt-get", "download", package)
    except ConfigurationError:
        retry_download(lambda: _download_with_fresh_lists(package, directory))
    (archive,) = directory.glob(f"{package}_*.deb")
    return archive


def _download_with_fresh_lists(package: str, directory: Path) -> None:
    lists = directory / "lists"
    cache = directory / "cache"
    for path in (lists / "partial", cache / "archives" / "partial"):
        path.mkdir(parents=True, exist_ok=True)
    options = ("-o", f"Dir::State::Lists={lists}", "-o", f"Dir::Cache={cache}")
    run_command(directory, "apt-get", *options, "update")
    run_command(directory, "apt-get", *options, "download", package)


def _missing_libraries(archive: Path) -> Iterator[str]:
    depends = run_command(archive.parent, "dpkg-deb", "-f", str(archive), "Depends")
    for dependency in depends.split(","):
        name = dependency.partition("|")[0].partition("(")[0].strip().partition(":")[0]
        if name.startswith("lib") and not _is_installed(name):
            yield name


def _is_installed(package: str) -> bool:
    command = ["dpkg-query", "-W", "-f", "${db:Status-Status}", package]
    return subprocess.run(command, capture_output=True, check=False).stdout == b"installed"
