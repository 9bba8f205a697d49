"""Observes the public API of an installed version, and records that of a release.

`python -m tests.released.record_surface VERSION` writes a release's `surface.json` from the release
itself. It needs a clone with the whole history, for the release's documentation.
"""

from __future__ import annotations

import argparse
import ast
import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.released.daemon import daemon
from tests.released.versions import (
    COMMITS,
    HERE,
    export_commit,
    run,
    unpack_data,
    unpack_release,
)

MORE_PATHS = """
    /readyz /login.css /locks /static/base.css /api/v1/overview /api/v1/locks /lra-coordinator
    /lra-coordinator/recovery /lra-coordinator/recovery/failed /schedules /api/v1/schedules
"""
_VARIABLE = re.compile(r"SYNCPOINT_[A-Z0-9_]+|JAVA_HOME|XDG_CACHE_HOME")


def observe_python(version: Path, folder: Path, recorded: Path) -> dict[str, Any]:
    """Return the commands, metrics and packaging, and the names that are listed in `recorded`."""
    return json.loads(run(version, HERE / "surface.py", recorded, cwd=folder))


def observe_json(version: Path, folder: Path) -> dict[str, Any]:
    """Return the fields of the commands' JSON output."""
    shop = unpack_data(folder)
    output = run(version, HERE / "surface_json.py", cwd=shop, variables={"SHOP": str(shop)})
    return {"json": json.loads(output)}


def observe_daemon(version: Path, folder: Path) -> dict[str, Any]:
    """Return the OpenAPI document, the scraped metric names and the status of other routes."""
    with daemon(version, unpack_data(folder)) as client:
        surface = client.surface()
        statuses = {path: client.get(path).status_code for path in MORE_PATHS.split()}
    surface["paths"] |= {path: status for path, status in statuses.items() if status != 404}
    return {"daemon": surface}


def observe_text(version: Path, pages: dict[str, str]) -> dict[str, Any]:
    """Return the log events, configuration keys and variables of a version.

    An event or key counts if the documentation lists it and the source contains it.
    """
    words = set(_source_words(version))
    events: dict[str, dict[str, list[str]]] = {}
    for row in _table_rows(pages["logs.md"]):
        if row[0].startswith("`syncpoint.") and (logger := row[0].strip("`")) in words:
            for event in _quoted(row[2], words):
                events.setdefault(logger, {}).setdefault(event, []).extend(_quoted(row[-1], words))
    keys = {}
    for section in pages["settings.md"].split("\n## ")[1:]:
        if title := re.match(r"`(.+?)`", section):
            keys[title[1]] = [key for row in _table_rows(section) for key in _quoted(row[0], words)]
    return {
        "log events": events,
        "configuration": keys,
        "variables": sorted(filter(_VARIABLE.fullmatch, words)),
    }


def _source_words(version: Path) -> Iterator[str]:
    """Yield the string literals, parameters, keyword arguments and fields of the source."""
    for path in version.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            match node:
                case (
                    ast.Constant(value=str(word))
                    | ast.arg(arg=word)
                    | ast.keyword(arg=str(word))
                    | ast.AnnAssign(target=ast.Name(id=word))
                ):
                    yield word


def _table_rows(page: str) -> list[list[str]]:
    rows = (line for line in page.splitlines() if line.startswith("| `"))
    return [[cell.strip() for cell in row.split("|")[1:-1]] for row in rows]


def _quoted(cell: str, words: set[str]) -> list[str]:
    return [word for word in re.findall(r"`(.+?)`", cell) if word in words]


def _observe_shown_python(version: Path, folder: Path, checkout: Path) -> dict[str, Any]:
    """Like `observe_python`, for only the names and members that the release's manual shows."""
    listing = folder / "shown.json"
    listing.write_text(run(version, HERE / "surface_reference.py", cwd=folder, programs=checkout))
    surface = observe_python(version, folder, listing)
    for part, shown in json.loads(listing.read_text()).items():
        for name, description in surface[part].items():
            if isinstance(description, dict):
                kept = {"call", "caught as", *shown[name]}
                surface[part][name] = {key: description[key] for key in description if key in kept}
    return surface


def record(release: Path) -> None:
    """Write the `surface.json` of a release."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        version = unpack_release(release, folder / "version")
        checkout = export_commit(COMMITS[release], folder / "checkout")
        pages = json.loads(run(version, HERE / "surface_pages.py", cwd=version, programs=checkout))
        surface = {
            **_observe_shown_python(version, folder, checkout),
            **observe_json(version, folder / "commands"),
            **observe_daemon(version, folder / "daemon"),
            **observe_text(version, pages),
        }
    (release / "surface.json").write_text(json.dumps(surface, indent=1) + "\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", choices=[release.name for release in COMMITS])
    record(HERE / parser.parse_args().version)
