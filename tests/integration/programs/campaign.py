"""Run blocks of seeds in worker processes, and add up their reports."""

from __future__ import annotations

import os
import pickle
import queue
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from tests.released import versions
from tests.support.tools import ROOT

from .configuration import configure, split_into_blocks
from .jobs import Job, Report
from .servers import Servers

WORKER = "tests.integration.programs.worker"


def plan_jobs(seeds, release=None, **options):
    """Return the jobs for a range of seeds. The options are attributes of `Job`."""
    jobs = []
    for block in split_into_blocks(seeds):
        configuration = configure(block.start)
        if release in ("0.7.0", "0.8.0", "0.9.0"):
            configuration = replace(
                configuration,
                has_refusals=False,
                has_saga_checks=False,
                has_send_checks=False,
                has_saga_outbox=False,
            )
        if release in ("0.7.0", "0.8.0"):
            configuration = replace(configuration, has_connection_sends=False)
        if release == "0.7.0":  # its outbox has neither consumers nor an order
            configuration = replace(configuration, ordered=False, has_broker=False)
        jobs.append(Job(block, configuration, **options))
    return jobs


class Campaign(ExitStack):
    """A context manager for worker processes, whose results accumulate in `report`.

    Args:
        release: A recorded release, such as `0.7.0`, to run in place of the current source.
    """

    def __init__(self, servers, workers=1, release=None):
        super().__init__()
        self.report = Report()
        self._servers = servers
        self._idle = queue.SimpleQueue()
        for _ in range(workers):
            self._idle.put(self.enter_context(start_worker(release)))
        self._threads = ThreadPoolExecutor(workers)
        self.callback(self._threads.shutdown, cancel_futures=True)

    def clear(self):
        """Forget the results so far."""
        self.report = Report()

    def follow(self, jobs):
        """Run the jobs, and yield each one in order once `report` includes it."""
        for job, report in zip(jobs, self._threads.map(self._run_job, jobs), strict=True):
            self.report.add(report)
            yield job

    def run(self, jobs):
        for _ in self.follow(jobs):
            pass
        return self.report

    def _run_job(self, job):
        """Run all of a job's seeds, with a new world after each leak."""
        report = Report()
        worker = self._idle.get()
        try:
            while seeds := job.seeds[report.programs :]:
                known = tuple(each.disagreement for each in self.report.findings + report.findings)
                with self._servers.lend(job.configuration) as addresses:
                    report.add(
                        ask(worker, replace(job, seeds=seeds, addresses=addresses, known=known))
                    )
        finally:
            self._idle.put(worker)
        return report


@contextmanager
def start_worker(release):
    if release is None:
        command = [sys.executable, "-m", WORKER]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    else:
        command = versions.command("-P", "-m", WORKER)
        environment = versions.environment(versions.install_release(versions.HERE / release), ROOT)
    environment["PYTHONHASHSEED"] = "0"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, env=environment, **pipes) as worker:
        yield worker


def ask(worker, job):
    pickle.dump(job, worker.stdin)
    worker.stdin.flush()
    answer = pickle.load(worker.stdout)
    if isinstance(answer, Exception):
        raise answer
    return answer


def plan_replay(program, **options):
    return [Job(range(1), program.configuration, program=program, **options)]


def replay(program, planted_bug=None):
    """Run one program on new servers, print its results, and return 1 if they are wrong."""
    with Servers() as servers, Campaign(servers) as campaign:
        report = campaign.run(plan_replay(program, planted_bug=planted_bug))
    print(*report.details, sep="\n")
    print(*(f"WRONG: {each.disagreement}" for each in report.findings), sep="\n")
    return int(bool(report.findings))
