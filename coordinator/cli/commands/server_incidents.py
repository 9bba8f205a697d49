"""Output of restores and promotions, shared by `syncpoint recover` and `syncpoint list`."""

from __future__ import annotations

import msgspec
from rich.console import Console

from ...errors import one_line
from ...log.base import Incident
from ...log.incidents import acknowledge_command, incident_kind


def print_server_incident(incident: Incident, console: Console) -> None:
    """Print the incident with the command that acknowledges it."""
    for line in (
        f"{incident.participant}: {incident_kind(incident)}",
        f"  {one_line(incident.evidence)}",
        f"  run: {acknowledge_command(incident)}",
    ):
        console.print(line, soft_wrap=True)


def server_incident_json(incident: Incident) -> dict[str, object]:
    """Return the incident as `--json` prints it."""
    document: dict[str, object] = msgspec.to_builtins(incident)
    return document | {"kind": incident_kind(incident), "commands": [acknowledge_command(incident)]}
