"""Install Syncpoint versions into separate directories: each release, and the current source.

A program that runs on one of them imports only that version, whatever else is installed or checked
out. The layout of the source does not matter.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.released.dependencies import build_once, cache_path, install_dependencies

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
RELEASE_0_1_0 = HERE / "0.1.0"
"""The recorded source and data of release 0.1.0."""
RELEASE_0_2_0 = HERE / "0.2.0"
"""The recorded source and data of release 0.2.0."""
RELEASE_0_3_0 = HERE / "0.3.0"
"""The recorded source and data of release 0.3.0, which reports its version as 0.2.0."""
RELEASE_0_4_0 = HERE / "0.4.0"
"""The recorded source and data of release 0.4.0."""
RELEASE_0_5_0 = HERE / "0.5.0"
"""The recorded source and data of release 0.5.0."""
RELEASE_0_6_0 = HERE / "0.6.0"
"""The recorded source and data of release 0.6.0."""
RELEASE_0_7_0 = HERE / "0.7.0"
"""The recorded source and data of release 0.7.0."""
RELEASE_0_8_0 = HERE / "0.8.0"
"""The recorded source and data of release 0.8.0."""
RELEASE_0_9_0 = HERE / "0.9.0"
"""The recorded source, data, manual and public API of release 0.9.0."""
COMMITS = {
    RELEASE_0_1_0: "76ae34e",
    RELEASE_0_2_0: "2b4df4d",
    RELEASE_0_3_0: "f816617",
    RELEASE_0_4_0: "c0177d7",
    RELEASE_0_5_0: "f2c5215",
    RELEASE_0_6_0: "039c1f9",
    RELEASE_0_7_0: "7c54679",
    RELEASE_0_8_0: "07ae8d4",
    RELEASE_0_9_0: "1b2bc86",
}
"""The commit of each release, by the directory that records it."""
DEPENDENCIES = ".dependencies"
"""The link from an installed release to its pinned dependencies."""
TIMEOUT = 120.0


def unpack_release(release: Path, folder: Path) -> Path:
    """Install a recorded release and its pinned dependencies into `folder`; return `folder`."""
    with tarfile.open(release / "source.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    (folder / DEPENDENCIES).symlink_to(install_dependencies(release))
    return folder


def install_release(release: Path) -> Path:
    """Return a shared installation in the user's cache, which keeps its bytecode between runs."""
    install_dependencies(release)  # the link to them may have lost its target
    target = cache_path("releases", release / "source.tar.xz", release / "requirements.txt")
    return build_once(target, lambda scratch: unpack_release(release, scratch / "release"))


def is_release(version: Path) -> bool:
    """Return True for an installed release, and False for the present code."""
    return (version / DEPENDENCIES).exists()


def unpack_data(folder: Path, release: Path = RELEASE_0_1_0, name: str = "data.tar.xz") -> Path:
    """Extract a release's data into `folder`: by default the shop, whose log is `syncpoint.db`."""
    with tarfile.open(release / name) as archive:
        archive.extractall(folder, filter="data")
    return folder


def export_commit(commit: str, folder: Path) -> Path:
    """Extract the files of a commit into `folder` and return `folder`."""
    files = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
    assert files.returncode == 0, f"{files.stderr.decode()}: `git fetch --unshallow` gets it"
    with tarfile.open(fileobj=io.BytesIO(files.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return folder


def build_present(folder: Path, source: Path = ROOT) -> Path:
    """Install a wheel of the current source into `folder`, as `pip install` would."""
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory"]
    built = subprocess.run([*command, str(folder)], cwd=source, capture_output=True, text=True)
    assert built.returncode == 0, f"`make setup` installs hatchling: {built.stderr}"
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    wheel.unlink()
    return folder


def environment(version: Path, programs: Path = RELEASE_0_1_0, /, **more: str) -> dict[str, str]:
    """Return the environment in which `command()` imports Syncpoint from `version` only.

    The pinned dependencies of a release take precedence over the development environment.

    Args:
        version: The directory of an installed version.
        programs: The recorded release whose user programs are importable.
        **more: Additional environment variables.
    """
    pinned = [(version / DEPENDENCIES).resolve()] if is_release(version) else []
    paths = version, programs, programs / "programs", *pinned, sysconfig.get_path("purelib")
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths)), **more}


def command(*arguments: str | Path) -> list[str]:
    return [sys.executable, "-S", *map(str, arguments)]


def run(
    version: Path,
    *arguments: str | Path,
    cwd: Path,
    codes: Sequence[int] = (0,),
    variables: Mapping[str, str] | None = None,
    programs: Path = RELEASE_0_1_0,
) -> str:
    """Run Python on an installed version, check its exit code and return its standard output."""
    result = subprocess.run(
        command(*arguments),
        cwd=cwd,
        env=environment(version, programs, **(variables or {})),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert result.returncode in codes, (
        f"{arguments} ended with {result.returncode}\n{result.stdout}\n{result.stderr}"
    )
    return result.stdout


STUCK = "reserve reserving,charge charging,ship shipping,put back compensating"


def leave_shop_unfinished(version: Path, shop: Path, **variables: str) -> None:
    """Run the shop's processes on an installed release, and kill them halfway."""
    variables |= {"SHOP": str(shop), "SHOP_STUCK": STUCK}
    run(version, RELEASE_0_1_0 / "leave.py", cwd=shop, variables=variables)
