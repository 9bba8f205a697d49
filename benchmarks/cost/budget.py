"""The recorded counts, and the rule for exceeding them."""

from __future__ import annotations

import json
import sys
import tomllib
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from statistics import median_high
from typing import NamedTuple

import psycopg
from sqlalchemy.util import has_compiled_ext

BUDGET_FILE = Path(__file__).with_name("budget.toml")
LIBRARIES = (
    "asgiref",
    "asyncpg",
    "django",
    "opentelemetry-api",
    "psycopg",
    "psycopg2-binary",
    "sqlalchemy",
)
MARGINS = {
    "work": 1.03,
    "handoffs": 1,
    "tasks": 1,
    "trips": 1,
    "statements": 1,
    "requests": 1.1,
    "wakeups": 1.1,
}
"""The budgeted counts, and the factor by which each may exceed its recorded value."""
_ROUND_TRIPS = {"trips", "requests"}

Counts = Mapping[str, int]


def describe_environment(server_major: int) -> dict[str, str]:
    """Return what the counts depend on, apart from Syncpoint's code."""
    return {
        "python": sys.implementation.cache_tag,
        "platform": sys.platform,
        "postgresql": str(server_major),
        "psycopg-build": psycopg.pq.__impl__,
        "sqlalchemy-build": "binary" if has_compiled_ext() else "python",
        **{library: metadata.version(library) for library in LIBRARIES},
    }


def compute_medians(samples: Sequence[Counts]) -> Counts:
    return {name: median_high(sample[name] for sample in samples) for name in samples[0]}


class Budget(NamedTuple):
    environment: Mapping[str, str]
    rows: Mapping[str, Counts]

    @classmethod
    def read(cls) -> Budget:
        return cls(**tomllib.loads(BUDGET_FILE.read_text()))

    def write(self) -> None:
        lines = ["# `make cost RECORD=1` rewrites this file.", "", "[environment]"]
        lines += [f"{name} = {json.dumps(value)}" for name, value in self.environment.items()]
        lines += ["", "[rows]"]
        for row, counts in self.rows.items():
            fields = ", ".join(f"{name} = {counts[name]}" for name in MARGINS if name in counts)
            lines.append(f'"{row}" = {{ {fields} }}')
        BUDGET_FILE.write_text("\n".join(lines) + "\n")

    def adapt_to(self, environment: Mapping[str, str]) -> Budget:
        """Return the part that applies there: with other versions, only the round trips."""
        if environment == self.environment:
            return self
        rows = {
            row: {name: counts[name] for name in counts.keys() & _ROUND_TRIPS}
            for row, counts in self.rows.items()
        }
        return Budget(environment, rows)

    def find_excesses(self, row: str, samples: Sequence[Counts]) -> list[str]:
        """Describe each count that is over budget in all samples.

        A regression raises every sample. Unrelated work, such as the first sweep, raises only some.
        """
        if row not in self.rows:
            return [f"{row}: no budget is recorded"]
        excesses = []
        for name, recorded in self.rows[row].items():
            lowest = min(sample[name] for sample in samples)
            if lowest > recorded * MARGINS[name]:
                excesses.append(f"{row}: {name} rose from {recorded} to {lowest}")
        return excesses
