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
COUNTDOWN = "Proceeding in"
CANCEL = "syncpoint sagas cancel --all --reason 'not needed'"

PROGRAMS = {
    # By default the countdown is too long to race with an answer.
    "syncpoint": """
from syncpoint._operations.cli import confirmation
from syncpoint.coordinator.cli import main
confirmation.COUNTDOWN_SECONDS = int(os.environ.get("COUNTDOWN", 3600))
sys.exit(main())
""",
    "python-script": f"sys.exit(subprocess.call({shlex.split(CANCEL)}))",
    # Like `uv run`.
    "wrapper": "sys.exit(subprocess.call(sys.argv[1:]))",
    # Like sudo, which makes its command a foreground job.
    "job-wrapper": """
sys.exit(subprocess.call(["bash", "-mc", '"$@"; exit $?', "bash", *sys.argv[1:]]))
""",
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
    (tmp_path / "script").write_text(f'"$@" {CANCEL}\nexit $?\n')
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
    ("wrappers", "keys", "outcome"),
    [
        ("", "y\n", (0, True)),
        ("", "\n", (1, False)),
        ("wrapper", "n\n", (1, False)),
        ("job-wrapper wrapper", "y\n", (0, True)),
    ],
)
def test_typed_command_waits_for_an_answer(shell: Shell, wrappers, keys, outcome) -> None:
    shell.type(f"{wrappers} {CANCEL}\n")
    shell.expect(QUESTION)
    shell.type(keys)
    assert shell.wait() == outcome
    assert COUNTDOWN not in shell.output


@pytest.mark.parametrize(
    "script", ["sh script", "sh script wrapper", "sh script job-wrapper", "python-script", "remote"]
)
def test_script_proceeds_after_the_countdown(shell: Shell, script: str) -> None:
    shell.type(f"COUNTDOWN=1 {script}\n")
    shell.expect(rf"{QUESTION}\s+{COUNTDOWN}  1 s")
    assert shell.wait() == (0, True)


@pytest.mark.parametrize(
    ("keys", "code"), [("n", 1), ("\n", 1), ("\x04", 1), ("yn", 1), ("\x03", 130), (" Yes\n", 0)]
)
def test_countdown_ends_at_an_answer(shell: Shell, keys: str, code: int) -> None:
    shell.type("bash script\n")
    shell.expect(COUNTDOWN)
    shell.type(keys)
    assert shell.wait() == (code, code == 0)
    shell.type("stty -a\n")
    assert shell.expect(r"-?icanon")[0] == "icanon"


@pytest.mark.parametrize(("keys", "code"), [("n\n", 1), ("n", 1), ("\x04", 0)])
def test_script_reads_an_early_answer_but_ignores_ended_input(shell: Shell, keys, code) -> None:
    shell.type(f"COUNTDOWN=1 sh script\n{keys}")
    assert shell.wait() == (code, code == 0)


@pytest.mark.parametrize("suffix", ["--yes", "--json", "| cat", "</dev/null", "& wait $!"])
def test_command_acts_without_asking(shell: Shell, suffix: str) -> None:
    shell.type(f"{CANCEL} {suffix}\n")
    assert shell.wait() == (0, True)
    assert "[y/N]" not in shell.output
