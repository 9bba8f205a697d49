"""The question of the bulk commands, on a real terminal with an interactive shell."""

from __future__ import annotations

import os
import pty
import re
import select
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncpoint.saga.core.model import CancelRequested
from tests.support.saga.journals import JournalFile, started
from tests.support.waiting import until_blocking

QUESTION = r"Cancel 1 of 1 matching sagas\? \[y/N\] "
CANCEL = "syncpoint sagas cancel --all --reason 'not needed'"

PROGRAMS = {
    "syncpoint": "from syncpoint._operations.cli import main; sys.exit(main())",
    # Like `ssh -t`, where the command leads the session of a new terminal.
    "remote": f"sys.exit(os.waitstatus_to_exitcode(pty.spawn({shlex.split(CANCEL)})))",
}
LOGIN = """
import os, signal
signal.signal(signal.SIGINT, signal.SIG_DFL)
os.login_tty(0)
os.execvp("bash", ["bash", "--norc", "--noediting", "-i"])
"""


class Shell:
    """The user's side of a terminal."""

    def __init__(self, terminal: int, journals: JournalFile) -> None:
        self.terminal = terminal
        self.journals = journals
        self.output = ""

    def type(self, keys: str) -> None:
        os.write(self.terminal, keys.encode())

    def expect(self, pattern: str) -> re.Match[str]:
        def search() -> re.Match[str] | None:
            if select.select([self.terminal], [], [], 0)[0]:
                self.output += os.read(self.terminal, 4096).decode(errors="replace")
            return re.search(pattern, self.output)

        return until_blocking(search)

    def wait(self) -> tuple[int, bool]:
        """Return the command's exit code, and whether it recorded the cancellation."""
        code = int(self.expect(r"status=(\d+)>")[1])
        return code, isinstance(self.journals.events("a")[-1], CancelRequested)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    journals = JournalFile(tmp_path)
    journals.write("a", started("price"))
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, source in PROGRAMS.items():
        (programs / name).write_text(
            f"#!{sys.executable}\nimport os, pty, subprocess, sys\n{source}"
        )
        (programs / name).chmod(0o755)
    (tmp_path / "script").write_text(f"{CANCEL}\nexit $?\n")
    environment = os.environ | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PS1": "status=$?>",
        "HISTFILE": "",
        "TERM": "dumb",
    }
    terminal, child = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", LOGIN], stdin=child, cwd=tmp_path, env=environment
    ):
        try:
            shell = Shell(terminal, journals)
            shell.wait()
            shell.output = ""
            yield shell
        finally:
            os.close(child)
            os.close(terminal)  # the hangup ends the shell and its jobs


@pytest.mark.parametrize(
    ("command", "keys", "code"),
    [
        (CANCEL, "y\n", 0),
        (CANCEL, "\n", 1),
        (CANCEL, "\x04", 1),
        (CANCEL, "\x03", 130),
        (f"{CANCEL} --json", "n\n", 1),
        (f"{CANCEL} >output", " Yes\n", 0),
        ("sh script", "yn\n", 1),
        ("remote", "y\n", 0),
    ],
)
def test_command_acts_only_after_yes(shell: Shell, command: str, keys: str, code: int) -> None:
    shell.type(f"{command}\n")
    shell.expect(f"{QUESTION}$")
    shell.type(keys)
    assert shell.wait() == (code, code == 0)


def test_script_takes_ended_input_as_no(shell: Shell) -> None:
    shell.type("sh script\n\x04")
    assert shell.wait() == (1, False)


@pytest.mark.parametrize(
    "command", [f"{CANCEL} </dev/null", f"yes | {CANCEL} --json", f"{CANCEL} 2>errors"]
)
def test_command_refuses_without_a_terminal(shell: Shell, command: str) -> None:
    shell.type(f"{command}\n")
    assert shell.wait() == (2, False)


@pytest.mark.parametrize(("option", "acts"), [("--yes", True), ("--dry-run", False)])
def test_command_needs_no_terminal(shell: Shell, option: str, acts: bool) -> None:
    shell.type(f"{CANCEL} {option} </dev/null\n")
    assert shell.wait() == (0, acts)
    assert "[y/N]" not in shell.output
