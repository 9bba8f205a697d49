"""Run a release's own tests, unedited, against the current source."""

from __future__ import annotations

import argparse
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.previous_release.runner import IncompleteRun, build_tree, find_problems, run_tests
from tests.released.versions import COMMITS

EXPECTED_FAILURES = Path(__file__).with_name("expected_failures.toml")


def main() -> int:
    releases = {release.name: release for release in COMMITS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=releases, default=list(releases)[-1])
    parser.add_argument("--workers", default="auto", help="the value of pytest's -n")
    parser.add_argument("tests", nargs="*", help="directories, modules or tests of the release")
    options = parser.parse_args()

    release = releases[options.release]
    groups = tomllib.loads(EXPECTED_FAILURES.read_text("utf-8")).get(release.name, [])
    expected = [test for group in groups for test in group["tests"]]
    with tempfile.TemporaryDirectory(prefix="syncpoint-release-") as folder:
        tree = build_tree(release, Path(folder).resolve())
        outcomes = run_tests(tree, options.tests, options.workers)

    problems = find_problems(outcomes, expected, is_full_run=not options.tests)
    for problem in problems:
        print(problem)
    print(f"Release {release.name}: {len(outcomes)} tests, {len(problems)} unexpected outcomes")
    return 1 if problems else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except IncompleteRun as error:
        sys.exit(str(error))
