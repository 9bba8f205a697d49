"""The `syncpoint log` command group, which administers a whole decision log."""

from __future__ import annotations

import typer

from .log_backup import backup, restore
from .log_store import copy, create, restored

log_app = typer.Typer(
    name="log",
    help="Create, copy, back up and restore the decision log.",
    rich_markup_mode="markdown",
)
for _command in (create, copy, backup, restore, restored):
    log_app.command()(_command)
