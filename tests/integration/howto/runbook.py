"""Take the commands from a page of the operations manual, and run them in a shell."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.integration.howto.page import BLOCK, DOCS, blocks


class Section:
    """The text under one heading of a page, up to the next heading."""

    def __init__(self, page: str, heading: str) -> None:
        text = (DOCS / "operations" / f"{page}.md").read_text("utf-8")
        _, rest = text.split(f"# {heading}\n")
        self.text = rest.partition("\n##")[0]
        self.scripts = blocks(self.text, "sh")
        self.inline = re.findall(r"`(syncpoint [^`]+)`", BLOCK.sub("", self.text))

    def command(self, start: str) -> str:
        """Return the only command that begins with `syncpoint` and then `start`."""
        lines = [*self.inline, *"".join(self.scripts).splitlines()]
        (line,) = {line for line in lines if line.startswith(f"syncpoint {start}")}
        return line


class Shell:
    """An operator's terminal. `names` maps the page's placeholders and hosts to real ones."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.names = {"TEXT": "tested"}
        self.variables = {"COLUMNS": "200"}
        self.paths = [Path(sys.executable).parent]

    def substitute(self, text: str) -> str:
        pattern = rf"(?<!\w)({'|'.join(map(re.escape, self.names))})(?!\w)"
        return re.sub(pattern, lambda match: self.names[match[0]], text)

    async def run(self, script: str, *, code: int = 0) -> str:
        """Check the script's exit code, and return its output as one line."""
        path = os.pathsep.join([*map(str, self.paths), os.environ["PATH"]])
        finished = await asyncio.to_thread(
            subprocess.run,
            ["bash", "-ec", self.substitute(script)],
            cwd=self.directory,
            env=os.environ | self.variables | {"PATH": path},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            check=False,
        )
        print(f"$ {script}\n{finished.stdout}")  # the transcript of a failed test
        assert finished.returncode == code
        return " ".join(finished.stdout.split())
