"""Prints the generated log events and settings, in the layout of the pages of release 0.2.0.

A standalone program for releases from 0.3.0 on. It needs their `docgen` on the path.
"""

from __future__ import annotations

import json

from docgen import log_events, settings
from docgen.markdown import code_list


def generated_pages() -> dict[str, str]:
    rows = [
        f"| `{logger}` | | `{name}` | {code_list(event['fields'])} |"
        for logger, events in log_events.catalog().items()
        for name, event in events.items()
    ]
    return {"logs.md": "\n".join(rows), "settings.md": settings.render()}


if __name__ == "__main__":
    print(json.dumps(generated_pages()))
