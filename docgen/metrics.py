"""The metrics reference, from the definitions that the collector exports."""

from __future__ import annotations

from docgen.markdown import code_list, details, table
from syncpoint.coordinator import metrics
from syncpoint.coordinator.engine.statistics.saga_metrics import SAGA_METRICS


def render() -> str:
    saga_names = {metric.name for metric in SAGA_METRICS}
    transactions = [family for family in metrics.FAMILIES if family.name not in saga_names]
    sagas = [family for family in metrics.FAMILIES if family.name in saga_names]
    sections = [
        "## Transactions and recovery",
        _table(transactions),
        "## Sagas and long running actions",
        _table(sagas),
        details(metrics.__doc__),
    ]
    return "\n\n".join(sections)


def _table(families: list[metrics.MetricDefinition]) -> str:
    rows = []
    for family in families:
        kind = family.kind(family.name, family.description).type
        name = f"{metrics.PREFIX}_{family.name}{'_total' if kind == 'counter' else ''}"
        rows.append((f"`{name}`", kind, code_list(family.labels), family.description))
    return table(("Metric", "Type", "Labels", "Description"), rows)
