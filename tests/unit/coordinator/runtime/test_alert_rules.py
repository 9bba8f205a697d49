"""The Prometheus alert rules use existing metrics, and each alert is documented."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from syncpoint.coordinator.metrics import FAMILIES, PREFIX

ROOT = Path(__file__).parents[4]
RULES = (ROOT / "docker/prometheus/syncpoint.rules.yaml").read_text("utf-8")
PAGE = (ROOT / "docs/operations.md").read_text("utf-8")
SUFFIX = re.compile("_(total|count|sum|bucket)$")
LABELS = {"le", "job", "instance"}
"""Labels that Prometheus adds."""


def find_unknown_names(rules: str) -> set[str]:
    """Return the metrics and labels in the expressions that no process exports."""
    families = {f"{PREFIX}_{item.name}": set(item.labels) for item in FAMILIES}
    wrong = set()
    for expression in re.findall(r"expr: ((?:.+\n)(?: {10,}.+\n)*)", rules):
        named = {SUFFIX.sub("", item) for item in re.findall(rf"\b{PREFIX}_\w+", expression)}
        known = LABELS.union(*(families.get(item, set()) for item in named))
        grouped = {label for item in re.findall(r"by \(([^)]+)\)", expression)
                   for label in item.split(", ")}  # fmt: skip
        chosen = set(re.findall(r"(\w+)=~?\"", expression))
        wrong |= (named - families.keys()) | ((grouped | chosen) - known)
    return wrong


def test_alert_rules_use_existing_metrics_and_labels() -> None:
    assert find_unknown_names(RULES) == set()


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("needs_person{why", "needs_persons{why"),
        ("{why=", "{reason="),
        ("job, participant", "member"),
    ],
)
def test_alert_rule_check_detects_mistake(right: str, wrong: str) -> None:
    assert right in RULES
    assert find_unknown_names(RULES.replace(right, wrong))


def test_operations_page_documents_exactly_the_alerts() -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES)
    documented = re.findall(r"^\*\*(Syncpoint\w+)\*\*: .+?\n\n1\. ", PAGE, re.MULTILINE | re.DOTALL)
    assert len(alerts) >= 8 and sorted(alerts) == sorted(documented)
