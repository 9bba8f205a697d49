"""The messages between a campaign and its workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from .configuration import Configuration
from .effects import Disagreement
from .syntax import Program


def accept_any(_):
    return True


@dataclass(frozen=True)
class Job:
    """Seeds of one block.

    Attributes:
        addresses: The result of `Servers.lend`.
        known: The disagreements that are only counted, because they have been shrunk.
        is_wanted: Selects the disagreements to report.
        selects: Selects the programs to run. The others are counted as if they had run.
        planted_bug: A function that breaks Syncpoint in the worker.
        program: A program to run, unshrunk, in place of the seed's.
    """

    seeds: range
    configuration: Configuration
    addresses: dict = field(default_factory=dict)
    known: tuple = ()
    is_wanted: Callable = accept_any
    selects: Callable = accept_any
    planted_bug: Callable | None = None
    program: Program | None = None


@dataclass(frozen=True)
class Finding:
    """A shrunk program that disagrees with the model, and the source of a file that replays it."""

    seed: int
    disagreement: Disagreement
    program: Program
    source: str


@dataclass
class Report:
    """The results of some programs.

    Attributes:
        repeats: The seeds at which a known disagreement recurred.
        counts: The transactions and the checked effects.
        undecided: The effects that were not checked, by their reason.
        refusals: The programs in which Syncpoint raised each of its own errors.
        slow_seeds: The seconds of each program that seems to have waited for a timeout.
        details: For a job's own program, its results and tracebacks.
    """

    programs: int = 0
    findings: list = field(default_factory=list)
    repeats: Counter = field(default_factory=Counter)
    counts: Counter = field(default_factory=Counter)
    undecided: Counter = field(default_factory=Counter)
    refusals: Counter = field(default_factory=Counter)
    slow_seeds: Counter = field(default_factory=Counter)
    details: list = field(default_factory=list)

    def add(self, other):
        """Add another report. Of equal disagreements, keep the finding with the lower seed."""
        self.programs += other.programs
        self.counts += other.counts
        self.undecided += other.undecided
        self.refusals += other.refusals
        self.repeats += other.repeats
        self.slow_seeds += other.slow_seeds
        self.details += other.details
        distinct = {}
        for finding in sorted(self.findings + other.findings, key=lambda each: each.seed):
            if distinct.setdefault(finding.disagreement, finding) is not finding:
                self.repeats[f"seed {finding.seed}: {finding.disagreement}"] += 1
        self.findings = list(distinct.values())
