"""Follow the Getting started pages from an empty directory, and compare every output.

Two things differ from a reader's run. pip works offline and finds the dependencies in the
development environment, and the daemon listens on a free port.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from tests.integration.howto.page import blocks
from tests.repository.docs.terminal import TIMEOUT_SECONDS, TerminalCommand, output_matches
from tests.support.waiting import until_blocking

ROOT = Path(__file__).parents[3]
PAGES = ROOT / "docs" / "getting-started"
TUTORIAL = (
    "installation.md",
    "first-transaction.md",
    "first-record.md",
    "first-saga.md",
    "dashboard.md",
)
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
OFFLINE_PIP = {
    "PIP_CONFIG_FILE": os.devnull,
    "PIP_NO_INDEX": "1",
    "PIP_NO_BUILD_ISOLATION": "0",  # pip inverts this variable: 0 disables the isolation
    "PIP_NO_COMPILE": "0",  # likewise
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
}
UNSET = ("PIP_", "PYTHON", "SYNCPOINT_CONFIG", "VIRTUAL_ENV", "FORCE_COLOR")


class Reader:
    """Saves the files and types the commands of a page."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.running: list[TerminalCommand] = []
        self._directory = directory
        self._cleanup = cleanup
        self._activation = ""
        inherited = {key: text for key, text in os.environ.items() if not key.startswith(UNSET)}
        self._environment = {
            **inherited,
            **OFFLINE_PIP,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "COLUMNS": "120",
        }

    def follow(self, page: Path) -> None:
        for language, text in BLOCK.findall(page.read_text()):
            if language == "python":
                name = re.match(r"# (\w+\.py)\n", text)
                assert name, f"{page.name}: a Python block names no file"
                (self._directory / name[1]).write_text(text)
                continue
            assert language == "console" and text.startswith("$ "), f"cannot run {text!r}"
            for line, expected in COMMAND.findall(text):
                self._type(line, expected)

    def _type(self, line: str, expected: str) -> None:
        text, _, comment = line.partition("  # ")
        if text.startswith("cd "):
            self._directory = (self._directory / text.removeprefix("cd ")).resolve(strict=True)
        elif text.startswith("source "):
            self._activation = text
            self._share_dependencies()
        elif comment == "leave this running":
            command = self._start(text.replace("syncpoint serve", "syncpoint serve --port 0"))
            self.running.append(command)
            expected = expected.replace(":7979", ":...") + "..."
            command.read_until(expected)
            assert output_matches(expected, command.output), f"$ {line}\n{command.output}"
        elif comment == "stop it with Ctrl-C":
            # Without stderr, the leading `...` is not needed and cannot hide a wrong record.
            command = self._start(f"{text} 2>stderr.txt")
            expected = expected.removeprefix("...\n")
            command.read_until(expected)
            assert output_matches(expected, command.output), f"$ {line}\n{command.output}"
            command.process.send_signal(signal.SIGINT)
            assert command.wait() == 0, command.output
        else:
            self._run(text, expected, repeat=comment == "after a few seconds")

    def _run(self, text: str, expected: str, *, repeat: bool) -> None:
        # A busy machine causes warnings, so only a fatal traceback on stderr is compared.
        errors = self._directory / "stderr.txt"
        redirection = f" 2>{errors.name}"

        def has_expected_output() -> bool:
            command = self._start(text.replace("/path/to/syncpoint", str(ROOT)) + redirection)
            code = command.wait()
            stderr = errors.read_text()
            print(f"$ {text}\n{command.output}{stderr}")  # pytest shows it if the test fails
            traceback = "".join(stderr.partition("Traceback")[1:]) if code == 1 else ""
            if not output_matches(expected, command.output + traceback):
                return False
            assert (code != 0) == ("Traceback" in expected or "Killed" in expected), text
            return True

        assert until_blocking(has_expected_output) if repeat else has_expected_output(), text

    def _start(self, text: str) -> TerminalCommand:
        script = f"{self._activation}\nexec env {text}"
        command = TerminalCommand(script, self._directory, self._environment)
        self._cleanup.callback(command.close)
        return command

    def _share_dependencies(self) -> None:
        """Link the installed packages, except Syncpoint and pip, into the reader's environment."""
        [site_packages] = self._directory.glob(".venv/lib/*/site-packages")
        for package in Path(sysconfig.get_path("purelib")).iterdir():
            link = site_packages / package.name
            excluded = "syncpoint" in package.name or package.name.startswith(("pip-", "__"))
            if not (excluded or package.suffix == ".pth" or link.exists()):
                link.symlink_to(package)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with ExitStack() as cleanup:
        yield Reader(tmp_path, cleanup)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_tutorial_runs_from_empty_directory(reader: Reader) -> None:
    for name in TUTORIAL:
        reader.follow(PAGES / name)
    servers, daemon = reader.running
    browse_dashboard(daemon.output)
    for command in (daemon, servers):
        command.process.send_signal(signal.SIGINT)
        assert command.wait() == 0, command.output


def browse_dashboard(daemon_output: str) -> None:
    """Check the statements of dashboard.md about the pages."""
    [link] = re.findall(r"To log in, open (\S+)", daemon_output)
    address = link.partition("/login")[0]
    with httpx.Client(
        base_url=address, follow_redirects=True, timeout=TIMEOUT_SECONDS, trust_env=False
    ) as browser:

        def wait_for(path: str, *texts: str) -> None:
            def has_texts() -> bool:
                page = browser.get(path).raise_for_status().text
                return all(text in page for text in texts)

            until_blocking(has_texts)

        browser.get(link).raise_for_status()
        wait_for("/", "Healthy")
        wait_for("/search?q=order-2", "reserve", "charge", "Declined")
        wait_for("/transactions?state=committed", "transfer")


def test_pages_outside_tutorial_have_no_untested_blocks() -> None:
    others = [page for page in PAGES.glob("*.md") if page.name not in TUTORIAL]
    for page in others:
        assert "```" not in page.read_text(), page.name


def test_home_page_code_is_part_of_readme_transfer() -> None:
    [(_, excerpt)] = BLOCK.findall((ROOT / "docs" / "index.md").read_text())
    transfer, *_ = blocks((ROOT / "README.md").read_text(), "python")
    assert excerpt in transfer


@pytest.mark.parametrize(
    ("expected", "output", "matches"),
    [
        ("a  1\n", "a 1\r\n\r\n", True),
        ("id ... done\n", "id 7f done\n", True),
        ("...\nend\n", "one\ntwo\nend\n", True),
        ("total 100\n", "total 1000\n", False),
        ("", "warning\n", False),
        ("id ...\n", "id 7f\nwarning\n", False),
    ],
)
def test_output_comparison_is_exact_except_for_ellipses(
    expected: str, output: str, matches: bool
) -> None:
    assert output_matches(expected, output) == matches
