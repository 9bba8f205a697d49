"""A process that runs blocks of seeds, each in a child with a new world.

It reads one pickled `Job` after another, and answers each with a `Report`. It imports whichever
Syncpoint is on its path, so it can also run a recorded release.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import itertools
import os
import pickle
import sys
import time
import traceback

from . import errors
from .grammar import generate
from .jobs import Finding, Report
from .shrinker import describe, print_file, shrink
from .world import STALL_SECONDS, open_world

PRELOADED = (
    "aiomysql",
    "anyio._backends._asyncio",
    "asyncmy",
    "asyncpg",
    "django.db.backends.postgresql.base",
    "django.urls",
    "django.utils.log",
    "psycopg2",
    "sqlalchemy.dialects.mysql",
    "sqlalchemy.dialects.postgresql",
    "syncpoint.coordinator.log.postgresql",
    "syncpoint.coordinator.members.kv",
    "syncpoint.participants.http.pooled_transports",
    "syncpoint.participants.postgres.sending.sessions",
    "syncpoint.participants.orm.django.connections",
    "syncpoint.participants.orm.sqlalchemy.auto_enlist",
    "syncpoint.participants.orm.sqlalchemy.explicit_enlist",
    "syncpoint.participants.orm.sqlalchemy.unenlisted",
    "syncpoint.participants.postgres.orm.asyncpg_adapter",
    "uvicorn.protocols.http.auto",
)
"""Modules that each child would otherwise import on first use."""


async def run_job(job):
    """Run a job's programs, up to the first one that spoils the world."""
    report = Report()
    known = list(job.known)
    async with open_world(job.configuration, job.addresses) as world:
        if job.planted_bug:
            job.planted_bug()
        for seed in job.seeds:
            program = job.program or generate(seed, job.configuration)
            report.programs += 1
            if not job.selects(program):
                continue
            started = time.monotonic()
            verdict = await world.check(program)
            if (seconds := time.monotonic() - started) > STALL_SECONDS:
                report.slow_seeds[seed] = round(seconds)
            count_results(report, verdict)
            if job.program:
                report.details = describe(verdict) + list_tracebacks(verdict)
            is_spoiled = verdict.spoils_world
            for disagreement in itertools.islice(filter(job.is_wanted, verdict.disagreements), 1):
                if same := next((each for each in known if each.covers(disagreement)), None):
                    report.repeats[f"seed {seed}: {same}"] += 1
                    continue
                reduction = Reduction(world, program, verdict, disagreement, job.is_wanted)
                if not (job.program or is_spoiled):
                    await shrink(program, reduction.still_fails)
                report.findings.append(reduction.conclude(seed))
                known.append(reduction.disagreement)
                is_spoiled |= reduction.has_spoiled_world
            if is_spoiled:
                break
    return report


class Reduction:
    """The smallest program so far that shows a disagreement."""

    def __init__(self, world, program, verdict, disagreement, is_wanted):
        self.disagreement = disagreement
        self.has_spoiled_world = False
        self._world = world
        self._program = program
        self._verdict = verdict
        self._is_wanted = is_wanted

    async def still_fails(self, candidate):
        if self.has_spoiled_world:
            return False
        verdict = await self._world.check(candidate)
        self.has_spoiled_world = verdict.spoils_world
        for each in () if verdict.model.is_invalid else verdict.disagreements:
            if each.covers(self.disagreement) and self._is_wanted(each):
                self.disagreement = each
                self._program = candidate
                self._verdict = verdict
                return True
        return False

    def conclude(self, seed):
        source = print_file(self._program, f"Seed {seed}: {self.disagreement}.", self._verdict)
        return Finding(seed, self.disagreement, self._program, source)


def count_results(report, verdict):
    """Count what a run has tested, so that a generator whose programs only fail is noticed."""
    model = verdict.model
    report.counts["transactions"] += len(model.transactions)
    report.counts["commits"] += sum(each.committed for each in model.transactions)
    for effect in model.effects:
        expected = effect.expect()
        if isinstance(expected, bool):
            report.counts[f"{effect.kind}s {'stored' if expected else 'discarded'}"] += 1
        else:
            report.undecided[expected] += 1
    for savepoint in model.savepoints:
        outcome = "committed" if savepoint.opener.transaction.is_stored else "aborted"
        for content in savepoint.contents if savepoint.is_rolled_back else ():
            report.counts[f"savepoints rolled back around {content}, then {outcome}"] += 1
    for hold in model.holds:
        outcome = "a commit" if any(each.is_stored for each in hold.transactions) else "an abort"
        report.counts[f"locks taken over after {outcome}"] += 1
    report.counts.update(f"refusals for: {each}" for each in model.list_claimed_grounds())
    refusals = (each for each in model.errors if errors.is_refusal(each))
    report.refusals.update(
        {errors.summarize(each) for each in refusals if not errors.is_planned(each)}
    )


def list_tracebacks(verdict):
    return ["".join(traceback.format_exception(error)) for error in verdict.model.errors]


def answer_in_child(job, answers):
    """Run a job and end the process, whose world is not closed: its databases are dropped."""
    try:
        answer = asyncio.new_event_loop().run_until_complete(run_job(job))
    except BaseException:
        answer = RuntimeError(f"{job.seeds} failed:\n{traceback.format_exc()}")
    pickle.dump(answer, answers)
    answers.flush()
    os._exit(0)


def main():
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    for module in PRELOADED:
        try:
            importlib.import_module(module)
        except ModuleNotFoundError:  # a release has other modules
            continue
    gc.freeze()
    while sys.stdin.buffer.peek():
        job = pickle.load(sys.stdin.buffer)
        if (child := os.fork()) == 0:
            answer_in_child(job, answers)
        if status := os.waitpid(child, 0)[1]:
            sys.exit(f"the process for {job.seeds} ended with status {status}")


if __name__ == "__main__":
    main()
