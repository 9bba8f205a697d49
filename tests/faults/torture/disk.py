"""A private file system that can simulate a power cut, losing everything that was not flushed.

It is an image file behind a loop device. `cut` shuts it down without flushing, like `xfs_io -x -c
shutdown`. All mounts are in this process's mount namespace, so nothing is left behind however the
process ends.

It cannot simulate a disk that loses its own write cache, or torn blocks: writes that reached the
image stay there, in order.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path

import msgspec

from tests.faults.timing import holds_within_blocking


class FileSystemKind(msgspec.Struct, frozen=True):
    """The package that provides a file system's mkfs, and its non-interactive options."""

    package: str
    options: tuple[str, ...]


KINDS = {
    "ext4": FileSystemKind("e2fsprogs", ("-q", "-F", "-m", "0")),
    "xfs": FileSystemKind("xfsprogs", ("-q", "-f")),
}
"""File systems that can be shut down without flushing."""

IMAGE_MEGABYTES = 400
UNMOUNT_TIMEOUT = 10.0
_SHUT_DOWN = 0x8004587D  # XFS_IOC_GOINGDOWN and EXT4_IOC_SHUTDOWN, _IOR('X', 125, __u32)
_WITHOUT_FLUSHING = struct.pack("I", 2)
_NEW_MOUNTS = 0x00020000  # CLONE_NEWNS


class UnsupportedMachine(Exception):
    """This machine cannot run the test. The message says what is missing and how to fix it."""


class CommandFailed(Exception):
    """A mount, umount or mkfs command failed."""


def enter_namespace() -> None:
    """Move this process into a new mount namespace, or raise `UnsupportedMachine`."""
    if os.geteuid() != 0:
        raise UnsupportedMachine("power cuts need root, to mount a file system: run this as root")
    for program in ("mount", "umount"):
        if shutil.which(program) is None:
            raise UnsupportedMachine(f"the program {program} is not there: install util-linux")
    if not Path("/dev/loop-control").exists():
        raise UnsupportedMachine("there is no /dev/loop-control: load the kernel module `loop`")
    library = ctypes.CDLL(None, use_errno=True)
    if library.unshare(_NEW_MOUNTS) != 0:
        reason = os.strerror(ctypes.get_errno())
        raise UnsupportedMachine(
            f"no mount namespace can be made ({reason}): CAP_SYS_ADMIN is needed"
        )
    _run("mount", "--make-rprivate", "/")  # hide the mounts from other processes


def supported_kinds(kinds: list[str]) -> list[str]:
    """Return the kinds that can be mounted here, or raise `UnsupportedMachine` if none can."""
    supported, reasons = [], []
    for kind in kinds:
        if shutil.which(f"mkfs.{kind}") is None:
            reasons.append(f"mkfs.{kind} is not there, install {KINDS[kind].package}")
            continue
        try:
            with tempfile.TemporaryDirectory() as directory, Disk(kind, Path(directory)):
                supported.append(kind)
        except CommandFailed as error:
            reasons.append(str(error))
    if not supported:
        raise UnsupportedMachine("; ".join(reasons))
    return supported


class Disk:
    """A fresh file system of a kind, mounted at `mount_point` while the block runs."""

    def __init__(self, kind: str, directory: Path) -> None:
        self.kind = kind
        self.mount_point = directory / "disk"
        self._image = directory / "image"

    def __enter__(self) -> Disk:
        self.mount_point.mkdir(exist_ok=True)
        with self._image.open("wb") as image:
            image.truncate(IMAGE_MEGABYTES * 1024 * 1024)
        _run(f"mkfs.{self.kind}", *KINDS[self.kind].options, str(self._image))
        self.mount()
        return self

    def __exit__(self, *_: object) -> None:
        self.unmount()
        self._image.unlink()

    def mount(self) -> None:
        _run("mount", "-t", self.kind, "-o", "loop", str(self._image), str(self.mount_point))

    def cut(self) -> None:
        """Cut the power. All further access to open files fails."""
        descriptor = os.open(self.mount_point, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(descriptor, _SHUT_DOWN, _WITHOUT_FLUSHING)
        finally:
            os.close(descriptor)

    def unmount(self) -> None:
        """Unmount, retrying while files are open. Until then the cache survives."""

        def try_unmount() -> bool:
            try:
                _run("umount", str(self.mount_point))
            except CommandFailed:
                return False
            return True

        if not holds_within_blocking(try_unmount, UNMOUNT_TIMEOUT):
            _run("umount", str(self.mount_point))  # raises with the reason


def _run(*command: str) -> None:
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    if finished.returncode != 0:
        output = " ".join((finished.stderr or finished.stdout).split())
        raise CommandFailed(f"{' '.join(command)} failed: {output}")
