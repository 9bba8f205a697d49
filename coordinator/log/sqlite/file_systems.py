"""Find the file system of a path, and decide whether it is safe for an SQLite log."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_NETWORK = """
9p acfs afpfs afs auristorfs beegfs ceph cifs coda cvmfs cvmfs2 davfs drvfs fhgfs gfs gfs2 glusterfs
gpfs lizardfs lustre mfs moosefs ncp ncpfs nfs nfs4 ocfs2 orangefs panfs prl_fs pvfs2 smb2 smb3
smbfs vboxsf virtiofs vmhgfs webdav wekafs

alluxio-fuse blobfuse blobfuse2 ceph-fuse cosfs cubefs curlftpfs curvefs davfs2 fuse_dfs gcsfuse
geesefs goofys google-drive-ocamlfuse goosefs-fuse gvfsd-fuse hadoop-fuse-dfs hdfs jindofs-fuse
juicefs mfsmount mount-s3 mountpoint-s3 obsfs onedriver ossfs ossfs2 prl_fsd rclone s3fs s3ql
seaweedfs smbnetfs sshfs tigrisfs vmhgfs-fuse weed weedfuse yas3fs
"""
_LOCAL_FUSE = """
apfs-fuse bindfs cryfs encfs exfat exfat-fuse ext2fs ext4fuse fuse-ext2 fuse-overlayfs fuse2fs
gocryptfs lowntfs-3g lxcfs mergerfs mhddfs mount.exfat mount.exfat-fuse ntfs ntfs-3g securefs shfs
unionfs unionfs-fuse zfs-fuse
"""
NETWORK_FILE_SYSTEMS = frozenset(_NETWORK.split())
"""File system types whose locks, shared memory or fsync are unreliable across machines.

The second group are FUSE file systems, which usually have the prefix `fuse.`.
"""
LOCAL_FUSE_FILE_SYSTEMS = frozenset(_LOCAL_FUSE.split())
"""FUSE file systems that are backed by local disks."""

_FUSE_PATTERN = re.compile(r"(fuse|macfuse|osxfuse|fakeowner)\b", re.IGNORECASE)
_MOUNTS = Path("/proc/self/mountinfo")
_ESCAPE = re.compile(r"\\([0-7]{3})")
_MACOS_MOUNT_LINE = re.compile(r"(.+?) on (/.*) \(([^,)]+)[^()]*\)")
_MOUNT_COMMAND_TIMEOUT = 5


class Mount(NamedTuple):
    """A mount's file system type and source, such as `nfs4` and `server:/export`."""

    kind: str = ""
    source: str = ""

    @property
    def name(self) -> str:
        """The type without `fuse.`. For a generic FUSE type, it is taken from the source."""
        kind = self.kind.lower()
        if _FUSE_PATTERN.fullmatch(kind):
            return re.split("[:#]", self.source.lower(), maxsplit=1)[0].rpartition("/")[2]
        return kind.removeprefix("fuse.")

    @property
    def is_network(self) -> bool:
        return self.name in NETWORK_FILE_SYSTEMS

    @property
    def is_unknown(self) -> bool:
        """True for a FUSE file system that is not known to be local or remote."""
        is_known = self.is_network or self.name in LOCAL_FUSE_FILE_SYSTEMS
        return not is_known and _FUSE_PATTERN.match(self.kind) is not None

    def __str__(self) -> str:
        # Never show the whole source: it may be a URL with a password.
        return f"{self.kind}: {self.name}" if _FUSE_PATTERN.fullmatch(self.kind) else self.kind


def network_file_system(path: Path) -> str | None:
    """Return the file system type of `path` if it is a network file system, else None."""
    mount = _read_mount(path)
    return str(mount) if mount.is_network else None


def unknown_file_system(path: Path) -> str | None:
    """Return the file system type of `path` if it is an unrecognized FUSE one, else None."""
    mount = _read_mount(path)
    return str(mount) if mount.is_unknown else None


def find_file_system_type(path: str, mounts: str) -> str:
    """Return the file system type of an absolute path. `mounts` is the text of mountinfo."""
    return find_mount(path, mounts).kind


def find_mount(path: str, mounts: str) -> Mount:
    """Return the mount that contains an absolute path.

    `mounts` is the text of Linux's mountinfo, or the output of `mount` on macOS.
    """
    longest = ""
    best = Mount()
    for point, mount in _parse_mounts(mounts):
        holds = path == point or path.startswith(point.rstrip("/") + "/")
        # A later mount on the same point hides the earlier one.
        if holds and len(point) >= len(longest):
            longest = point
            best = mount
    return best


def _read_mount(path: Path) -> Mount:
    try:
        if sys.platform == "darwin":
            listed = subprocess.run(
                ["/sbin/mount"], capture_output=True, timeout=_MOUNT_COMMAND_TIMEOUT
            )
            mounts = os.fsdecode(listed.stdout)
        else:
            mounts = _MOUNTS.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError, subprocess.SubprocessError:
        return Mount()
    return find_mount(os.path.realpath(path), mounts)


def _parse_mounts(mounts: str) -> Iterator[tuple[str, Mount]]:
    for line in mounts.splitlines():
        before, separator, after = line.partition(" - ")
        fields = before.split(" ")
        if separator and len(fields) >= 5:
            kind, source, *_ = [*after.split(" "), ""]
            yield _unescape(fields[4]), Mount(kind, _unescape(source))
        elif listed := _MACOS_MOUNT_LINE.fullmatch(line):
            source, point, kind = listed.groups()
            yield point, Mount(kind, source)


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1], 8)), text)
