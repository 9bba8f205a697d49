"""Find or install Chromium, for the tests of the dashboard."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock, print_progress

VARIABLE = "SYNCPOINT_CHROMIUM"
PROGRAMS = (
    "chromium-headless-shell",  # opens a page with a third of the full browser's CPU time
    "chromium",
    "chromium-browser",
    "google-chrome",
    "google-chrome-stable",
    "chrome",
)
_INSTALL = (
    "apt-get", "install", "-y", "-qq", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=300",
    "-o", "Acquire::Retries=5", "chromium-headless-shell",
)  # fmt: skip


def find_chromium() -> str:
    """Return the path of Chromium, or raise `ConfigurationError` with installation instructions."""
    named = os.environ.get(VARIABLE)
    for program in (named,) if named else PROGRAMS:
        if path := shutil.which(program):
            return path
    raise ConfigurationError(
        f"Chromium was not found: run `apt-get install chromium`, or set {VARIABLE}"
    )


def install_chromium() -> str:
    """Like `find_chromium`, but as root install Debian's package if there is no browser."""
    with exclusive_file_lock(cache_directory() / "chromium.lock"):
        try:
            return find_chromium()
        except ConfigurationError:
            if os.environ.get(VARIABLE) or os.getuid() != 0 or not shutil.which("apt-get"):
                raise
        print_progress("installing Debian's Chromium, once")
        unattended = {"DEBIAN_FRONTEND": "noninteractive"}
        try:
            downloads.run_command(Path("/"), *_INSTALL, env=unattended)
        except ConfigurationError:  # the package lists are missing or stale
            downloads.run_command(Path("/"), "apt-get", "update", "-qq")
            downloads.run_command(Path("/"), *_INSTALL, env=unattended)
    return find_chromium()
