"""No test depends on the machine's speed or imports another, and the finder reports each case."""

from __future__ import annotations

import ast

import pytest

from tests.repository.conventions import EXEMPT, check_source, check_tree
from tests.support.tools import ROOT

SLEEP, TIMEOUT, BOUND = "fixed sleep", "timeout under 2 s", "upper bound on elapsed time"
IMPORT = "import no test module"
REASON = "# timing: it never completes"
TEST_IMPORT = "from tests.repository.test_tidy import ROOT"


def find(source, name="tests/unit/test_sample.py"):
    """Return the line and the rule of each violation."""
    found = check_source(source, name, ast.parse(source))
    return [(line, message.partition(":")[0]) for line, message in found]


def test_tree_has_no_violations():
    violations = check_tree(ROOT / "tests")
    assert not violations, "\n".join(violations)


def test_tree_check_reads_nested_files(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.repository.conventions.ROOT", tmp_path.resolve())
    (tmp_path / "tests/unit").mkdir(parents=True)
    (tmp_path / "tests/unit/helper.py").write_text("import time\ntime.sleep(1)\n")
    (violation,) = check_tree(tmp_path / "tests")
    assert violation.startswith(f"tests/unit/helper.py:2: {SLEEP}")


@pytest.mark.parametrize(
    ("source", "rule"),
    [
        ("time.sleep(0.1)", SLEEP),
        ("await asyncio.sleep(59)", SLEEP),
        ("sleep(DELAY)", SLEEP),
        ("sleep(0.001 * 60)", SLEEP),
        ("lock.acquire(timeout=1.9)", TIMEOUT),
        ("async with asyncio.timeout(1): ...", TIMEOUT),
        ("await asyncio.wait_for(task, 0.5)", TIMEOUT),
        ("assert time.monotonic() - started < 5", BOUND),
        ("assert 1 < elapsed <= limit", BOUND),
        ("assert done and took < 5", BOUND),
        ("def until(condition): ...", "define no `until`"),
        ("async def _wait_until(condition): ...", "define no `_wait_until`"),
        ("def eventually(condition): ...", "define no `eventually`"),
        (TEST_IMPORT, IMPORT),
        ("from tests.repository import test_tidy", IMPORT),
        ("import tests.repository.test_tidy", IMPORT),
        ("from .test_tidy import ROOT", IMPORT),
        ("from . import test_tidy", IMPORT),
        ("def load(): import tests.repository.test_tidy", IMPORT),
    ],
)
def test_planted_violation_is_reported(source, rule):
    assert find(source) == [(1, rule)]


@pytest.mark.parametrize(
    "source",
    [
        "await asyncio.sleep(0)",
        "sleep(60); sleep(24 * 3600); sleep(math.inf); sleep(PATIENCE)",
        "wait(timeout=0); wait(timeout=2); wait(timeout=None)",
        "assert elapsed >= 1",
        "assert elapsed < PATIENCE",
        "def until_committed(): ...",
        "from tests.repository.sources import test_function",
        f"sleep(1)  {REASON}",
        f"{REASON}\n# and a second line\nsleep(1)",
        f"{REASON}\nresult = call(\n    first,\n    wait(timeout=1),\n)",
        f"{REASON}\nwith raises(Error), timeout(1):\n    pass",
        "@virtual\nasync def test():\n    await sleep(1)",
        "@virtual_clock\nasync def test():\n    await sleep(1)",
        "pytestmark = virtual_clock\nsleep(1)",
    ],
)
def test_allowed_code_is_not_reported(source):
    assert find(source) == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("sleep(1)  # timing: ok", (1, SLEEP)),
        (f"sleep(1)  {REASON}\nsleep(1)", (2, SLEEP)),
        (f"{REASON}\nwith timeout(1):\n    sleep(1)", (3, SLEEP)),
        (f"with timeout(1):\n    {REASON}\n    sleep(1)", (1, TIMEOUT)),
        ("@virtual\ndef one(): ...\ndef other(): sleep(1)", (3, SLEEP)),
        ("pytestmark = virtual_clock\ndef test(): sleep(1)", (2, SLEEP)),
        ("pytestmark = virtual_clock\nclass Test:\n    def test(self): sleep(1)", (3, SLEEP)),
        ("@virtual_clock\ndef test(): sleep(1)", (2, SLEEP)),
        ("pytestmark = virtual_clock\n@on_uvloop\nasync def test(): sleep(1)", (3, SLEEP)),
        ("pytestmark = [virtual_clock, long_on_uvloop]\nasync def test(): sleep(1)", (2, SLEEP)),
        (f"pytestmark = virtual_clock\n{TEST_IMPORT}", (2, IMPORT)),
    ],
)
def test_exemption_covers_nothing_else(source, expected):
    assert find(source) == [expected]


@pytest.mark.parametrize("prefix", EXEMPT)
def test_exempt_path_exists_and_is_exempt_only_from_timing_rules(prefix):
    assert list(ROOT.glob(f"{prefix}*"))
    assert find(f"sleep(1)\n{TEST_IMPORT}", prefix) == [(2, IMPORT)]
