"""The question that a command asks before it acts on many sagas.

A script may run on an unattended terminal, so only a command that was typed at a shell
waits indefinitely. Any other proceeds after a countdown. That suits only commands which also act
without a terminal. A command counts as typed if it is a shell job of its own, so it also waits in
a script that is sourced, or that uses `set -m` or `exec`.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from syncpoint.coordinator.sanitize import escape_text

COUNTDOWN_SECONDS = 10
_PROC = Path("/proc")


def confirm(question: str) -> bool:
    """Ask a question on stderr, and return whether to proceed. Requires `is_interactive()`."""
    prompt = f"{escape_text(question)} [y/N] "
    if os.name != "posix" or _is_typed_at_shell():
        _show(prompt)
        return _is_yes(sys.stdin.readline())
    # Input that has already ended, as under `script </dev/null`, is not an answer.
    typed_ahead = sys.stdin.readline() if _wait_for_input(0) else ""
    _show(f"{prompt}\n")
    return _is_yes(typed_ahead) if typed_ahead else _count_down()


def is_interactive() -> bool:
    """Return whether the command runs in the foreground of a terminal, with nothing redirected."""
    if not all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()  # reading stops a background job
    except (AttributeError, OSError):  # there is no job control
        return True


def _is_typed_at_shell() -> bool:
    """Return whether the command is a job of a shell with job control.

    A job leads its own process group, whereas a script's commands share the script's. A session
    leader has no shell above it, as under `ssh -t` or `docker exec -t`.
    """
    pid = _find_outermost_wrapper()
    try:
        os.tcgetpgrp(sys.stdin.fileno())  # fails unless this is the controlling terminal
        return os.getpgid(pid) == pid and os.getsid(pid) != pid
    except OSError:
        return False


def _find_outermost_wrapper() -> int:
    """Return the pid of the process that first received our arguments, which may be this one.

    Our own process group is misleading under a wrapper: `uv run` shares its group even when typed,
    and `sudo` creates one even in a script.
    """
    arguments = " ".join(sys.argv[1:])
    pid = os.getpid()
    parent = os.getppid()
    with suppress(OSError, subprocess.CalledProcessError):  # the parent is hidden or has exited
        while arguments and parent:
            grandparent, command = _read_process(parent)
            if not command.endswith(arguments):
                break
            pid, parent = parent, grandparent
    return pid


def _read_process(pid: int) -> tuple[int, str]:
    """Return the parent pid and the command line of a process."""
    if _PROC.exists():  # container images often lack `ps`
        parent = (_PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]
        command = (_PROC / f"{pid}/cmdline").read_bytes().removesuffix(b"\0").replace(b"\0", b" ")
    else:
        row = subprocess.check_output(["ps", "-ww", "-o", "ppid=", "-o", "args=", "-p", str(pid)])
        parent, _, command = row.strip().partition(b" ")
    return int(parent), os.fsdecode(command)


def _count_down() -> bool:
    """Return True if the countdown expires without a keystroke, or if the answer is yes."""
    import termios  # only POSIX systems have these modules
    import tty

    original = termios.tcgetattr(sys.stdin)
    try:
        for seconds in range(COUNTDOWN_SECONDS, 0, -1):
            tty.setcbreak(sys.stdin, termios.TCSANOW)  # each time: a shell resets it at Ctrl-Z
            _show(f"\rProceeding in {seconds:2} s. Press n or Ctrl-C to stop; --yes skips this. ")
            if _wait_for_input(1):
                return _read_answer()
        return True
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, original)  # discards the rest of "no"
        _show("\n")


def _read_answer() -> bool:
    """Read keys until Enter, or until the answer cannot become yes, and return whether it is."""
    answer = ""
    while key := os.read(sys.stdin.fileno(), 1).decode(errors="replace"):
        if key in "\r\n":
            return _is_yes(answer)
        if not "yes".startswith((answer + key).strip().lower()):
            break
        _show(key if answer else f"\nProceed? [y/N] {key}")
        answer += key
    return False


def _wait_for_input(seconds: float) -> bool:
    return bool(select.select([sys.stdin], [], [], seconds)[0])


def _is_yes(answer: str) -> bool:
    return answer.strip().lower() in ("y", "yes")


def _show(text: str) -> None:
    print(text, end="", file=sys.stderr, flush=True)
