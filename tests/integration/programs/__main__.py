"""Run generated programs, and write each distinct disagreement with the model to a file."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

from .campaign import Campaign, plan_jobs
from .configuration import configure
from .grammar import generate
from .printer import print_program
from .servers import Servers

PROGRESS_PERIOD = 1000


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="python -m tests.integration.programs", description=__doc__
    )
    parser.add_argument("--programs", type=int, default=5000, help="how many seeds to run")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--workers", type=int, default=os.cpu_count(), help="how many processes")
    parser.add_argument("--output", type=Path, help="the files' directory; by default a new one")
    parser.add_argument("--show", action="store_true", help="only print the first seed's program")
    parser.add_argument("--release", help="a recorded release to run, such as 0.7.0")
    return parser.parse_args()


def print_counts(title, counts):
    print(f"\n{title}:")
    for name, count in counts.most_common():
        print(f"{count:8} {name}")


def main():
    arguments = parse_arguments()
    first = arguments.seed
    if arguments.show:
        print(configure(first), print_program(generate(first, configure(first))), sep="\n")
        return 0
    output = arguments.output or Path(tempfile.mkdtemp(prefix="programs-"))
    output.mkdir(parents=True, exist_ok=True)
    seeds = range(first, first + arguments.programs)
    started = time.monotonic()
    printed = set()
    with Servers() as servers, Campaign(servers, arguments.workers, arguments.release) as campaign:
        report = campaign.report
        for job in campaign.follow(plan_jobs(seeds, arguments.release)):
            for finding in report.findings:
                if finding.disagreement not in printed:
                    printed.add(finding.disagreement)
                    path = output / f"seed_{finding.seed}.py"
                    path.write_text(finding.source, encoding="utf-8")
                    print(
                        f"after {finding.seed - first + 1} programs: {finding.disagreement}: {path}"
                    )
            if job.seeds.stop % PROGRESS_PERIOD < len(job.seeds) or job.seeds.stop == seeds.stop:
                print(
                    f"{report.programs} programs in {time.monotonic() - started:.0f} s, "
                    f"{len(printed)} distinct disagreements; continue with seed {job.seeds.stop}"
                )
            sys.stdout.flush()
    print_counts("Checked", report.counts)
    print_counts("Left undecided", report.undecided)
    print_counts("Programs with a refusal", report.refusals)
    print_counts("Seconds of slow seeds", report.slow_seeds)
    print_counts("Repeated disagreements", report.repeats)
    return int(bool(report.findings))


if __name__ == "__main__":
    sys.exit(main())
