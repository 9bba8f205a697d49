"""Installation of conda-forge packages into a cache directory, without root or Docker.

Only demos and tests that start local servers need this. The package `py-rattler` solves, downloads
and installs. It uses the settings that it shares with other conda tools, such as mirrors.
"""

from __future__ import annotations

import asyncio
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..errors import ConfigurationError, one_line
from ..extras import install_command
from ..runtime.files import exclusive_file_lock, print_progress
from .downloads import retry_download

CHANNEL = "conda-forge"


def ensure_installed(package: str, release: str, cache: Path) -> Path:
    """Return the installation prefix of the newest version that begins with `release`.

    The package and its dependencies are installed below `cache` on first use, and never updated.
    Raises `ConfigurationError` with the reason if that fails.
    """
    target = cache / f"{package}-{release}"
    with exclusive_file_lock(cache / f"{target.name}.lock"):
        if not target.exists():
            _install(package, release, target)
    return target


def _install(package: str, release: str, target: Path) -> None:
    """Install into a temporary directory, and rename that to `target` atomically."""

    def install() -> None:
        with (
            tempfile.TemporaryDirectory(dir=target.parent, ignore_cleanup_errors=True) as directory,
            ThreadPoolExecutor(1) as executor,  # the caller's thread may run an event loop
        ):
            staging = Path(directory)
            executor.submit(asyncio.run, _download(package, release, staging, target)).result()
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


async def _download(package: str, release: str, staging: Path, target: Path) -> None:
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
