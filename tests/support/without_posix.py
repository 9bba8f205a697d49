"""Importing this module removes the POSIX-only names that Python lacks on Windows.

Use it in a subprocess only. Libraries are imported first, because they choose their implementation
by `sys.platform`, which stays unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import select
import signal
import socket
import sys
import time

LIBRARIES = "concurrent.futures.thread logging random subprocess tempfile uuid pytest typer psycopg"
MODULES = "fcntl grp pty pwd resource syslog termios tty"
ATTRIBUTES = {
    os: "fork forkpty register_at_fork getuid geteuid getgid getegid uname chown fchown pread "
    "pwrite killpg setsid getpgid statvfs sysconf fdatasync getloadavg sched_getaffinity "
    "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK WNOHANG",
    select: "poll epoll POLLIN POLLOUT POLLERR POLLHUP POLLNVAL",
    signal: "SIGKILL SIGHUP SIGQUIT SIGSTOP SIGCONT SIGALRM SIGCHLD SIGPIPE SIGUSR1 SIGUSR2 alarm "
    "setitimer pthread_kill pthread_sigmask",
    socket: "AF_UNIX MSG_DONTWAIT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime tzset",
}


def not_implemented(*_):
    raise NotImplementedError


for name in LIBRARIES.split():
    importlib.import_module(name)
for name in MODULES.split():
    sys.modules[name] = None
os.environ.setdefault("USERNAME", "user")  # Windows sets it, so `getpass` does not need `pwd`
socketpair, family = socket.socketpair, socket.AF_UNIX
socket.socketpair = lambda: socketpair(family)
for module, names in ATTRIBUTES.items():
    for name in names.split():
        with contextlib.suppress(AttributeError):
            delattr(module, name)
os.process_cpu_count = os.cpu_count  # as Python defines it without sched_getaffinity
asyncio.SelectorEventLoop.add_signal_handler = not_implemented
