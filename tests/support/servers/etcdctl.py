"""Debian's `etcdctl`, which the tests use to take and restore snapshots."""

from __future__ import annotations

import tempfile
from pathlib import Path

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock


def find_etcdctl() -> Path:
    """Return the path of `etcdctl`, unpacking it into the cache first if necessary."""
    cache = cache_directory()
    target = cache / "etcdctl-debian"
    with exclusive_file_lock(cache / "etcd.lock"):
        if not target.exists():
            with tempfile.TemporaryDirectory(dir=cache) as staging:
                (
                    downloads.unpack_debian_package("etcd-client", Path(staging))
                    / "usr/bin/etcdctl"
                ).rename(target)
    return target
