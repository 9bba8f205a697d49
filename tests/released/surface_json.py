"""Prints the fields of each command's `--json` output, for the Syncpoint version on the path.

A standalone program that runs in a copy of the shop data of 0.1.0, and changes that copy.
"""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from syncpoint._operations.cli import main as syncpoint

COMMANDS = (
    "check",
    "check --rollback-to 0.3.0",
    "list --all",
    "show {finished}",
    "show {decided}",
    "show {broken}",
    "show {resolved}",
    "show 0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11",
    "sagas list --all",
    "sagas show parked",
    "sagas show compensating",
    "sagas show missing",
    "find parked",
    "members",
    "sagas replay",
    "sagas terminate parked --reason test --dry-run",
    "sagas resume parked --reason test",
    "sagas cancel sleeping --reason test",
    "sagas send sleeping approved 1",
    "schedules list",
    "locks list",
    "locks free missing --reason test",
    "token create eve --role reader",
    "token list",
    "audit list",
    "audit verify",
    "log backup backup.db",
    "recover --dry-run",
    "resolve {undecided} abort --reason test",
    "recover",
    "forget {broken} --reason test",
    "sagas start missing --id later --at 2h --reason test --dry-run",
    "drain --timeout 0.1",
    "log restore backup.db --force",
)
"""In this order: later commands change what earlier ones show."""


def field_paths(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of every field, such as `.branches[].state`, and its type unless null."""
    yield path
    if isinstance(value, dict):
        for key, item in value.items():
            yield from field_paths(item, f"{path}.{key}")
    elif isinstance(value, list):
        for item in value:
            yield from field_paths(item, f"{path}[]")
    elif value is not None:
        yield f"{path}: {'number' if type(value) in (int, float) else type(value).__name__}"


def main() -> None:
    ids = json.loads(Path("ids.json").read_text())
    fields = {}
    for line in COMMANDS:
        with contextlib.redirect_stdout(io.StringIO()) as output:
            syncpoint([*line.format(**ids).split(), "--json", "--app", "shop:coordinator"])
        if output.getvalue():  # empty if this version lacks the command
            paths = set(field_paths(json.loads(output.getvalue())))
            typed = {path.partition(":")[0] for path in paths if ":" in path}
            fields[line] = sorted(paths - typed - {""})
    print(json.dumps(fields))


if __name__ == "__main__":
    main()
