"""The Prometheus alert rules and the Grafana queries are valid, and each alert is documented."""

from __future__ import annotations

import json
import re

import pytest

from syncpoint.coordinator.log.incidents import incident_kind, promotion_incident, restore_incident
from syncpoint.coordinator.metrics import FAMILIES, PREFIX
from tests.support.servers.promtool import RULES as RULES_FILE
from tests.support.servers.promtool import check_alerts, promtool
from tests.support.tools import ROOT

RULES = (ROOT / "docker/prometheus/syncpoint.rules.yaml").read_text("utf-8")
RUNBOOKS = "docs/operations/troubleshooting.md"
PAGE = (ROOT / RUNBOOKS).read_text("utf-8")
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


def test_each_alert_links_to_its_runbook() -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES)
    documented = re.findall(r"^### (Syncpoint\w+)\n\n(?:.+\n)+\n1\. ", PAGE, re.MULTILINE)
    assert len(alerts) >= 8 and sorted(alerts) == sorted(documented)
    links = re.findall(r"runbook: (.+)", RULES)
    assert links == [f"{RUNBOOKS}#{alert.lower()}" for alert in alerts]


def test_manual_lists_each_alert_under_its_severity() -> None:
    page = (ROOT / "docs/operations/monitoring.md").read_text("utf-8")
    sections = zip(("critical", "warning"), page.split("### Warnings"), strict=True)
    listed = {
        (alert, severity)
        for severity, text in sections
        for alert in re.findall(r"^\[(Syncpoint\w+)\]", text, re.MULTILINE)
    }
    assert listed == set(re.findall(r"- alert: (\w+).*?severity: (\w+)", RULES, re.DOTALL))


RESTORE, PROMOTION = restore_incident("restored", 1, 2), promotion_incident("a", "promoted", 2)
STEP = '{function="order",step="charge",operation="step"}'
HEALTHY = {"syncpoint_sweep_seconds_count": "0+60x10"}
CAUSES = {
    "SyncpointInDoubt": ('in_doubt_oldest_seconds{participant="a"}', "61x10", "59x10"),
    "SyncpointHeuristic": ('needs_person{why="heuristic commit"}', "1x10", "1x8 0 0"),
    "SyncpointQuarantined": ('needs_person{why="quarantined"}', "1x10", "1x8 0 0"),
    "SyncpointRestored": (f'needs_person{{why="{incident_kind(RESTORE)}"}}', "0x9 1", "1x8 0 0"),
    "SyncpointPromoted": (f'needs_person{{why="{incident_kind(PROMOTION)}"}}', "0x9 1", "1x8 0 0"),
    "SyncpointUnreadable": ("unreadable_records", "1x10", "0x10"),
    "SyncpointUnsupportedRelease": ("unsupported_members", "1x10", "0x9 1"),
    "SyncpointParticipantDown": ('participant_up{participant="a"}', "0x10", "1x9 0"),
    "SyncpointSlots": ("prepared_slots_used", "81x10", "80x10"),
    "SyncpointLogSlow": ('log_failures_total{work="decide"}', "0+1x10", "3x10"),
    "SyncpointNoSweep": ("sweep_seconds_count", "7x10", "0+1x10"),
    "SyncpointScrapeFailed": ('up{job="syncpoint"}', "1 0x9", "1x6 0x3"),
    "SyncpointStalled": ("stalled", "3 0 3 3 0 3 3 3 3 3 3", "2x7 9 2 2"),
    "SyncpointSaturated": ("gate_wait_seconds", "5x10", "4x7 20 4 4"),
    "SyncpointOverloaded": ("overload_rejections_total", "0+11x10", "0+9x10"),
    "SyncpointAborts": ("transaction_failures_total", "0+101x10", "0+99x10"),
    "SyncpointUnknownOutcomes": ('transactions_total{outcome="unknown"}', "0+11x10", "0+9x10"),
    "SyncpointDeadlocks": ("deadlocks_total", "0+11x10", "0+9x10"),
    "SyncpointSagaFailing": (f"saga_steps_failing{STEP}", "1x10", "0x8 1 1"),
    "SyncpointSagaParked": ('sagas_unfinished{function="order",state="parked"}', "1x10", "0x10"),
    "SyncpointSagaBug": ('saga_undeclared_errors_total{function="order"}', "0x8 1 1", "0x10"),
    "SyncpointSagaStepError": ('sagas_undone_total{error="KeyError"}', "_x8 1 1", "0x10"),
    "SyncpointSagaUnowned": ('sagas_unowned{function="order"}', "1x10", "0x9 1"),
    "SyncpointConsumerFailing": ('consumer_failing{name="a/b",state="stuck"}', "1x10", "1x8 stale"),
    "SyncpointWorkOverdue": ('due_work_overdue{kind="outbox",name="events"}', "1x10", "0x9 1"),
    "SyncpointSagaStepSlow": (f"saga_step_oldest_age_seconds{STEP}", "1500+60x10", "0+60x10"),
    "SyncpointSagaScanStale": ("saga_scan_timestamp_seconds", "0x10", "0+60x10"),
    "SyncpointLRAFailing": ("lras_failing", "1x10", "0x8 1 1"),
    "SyncpointLRAFailed": ('lras_unfinished{state="failed"}', "1x10", "0x10"),
}
"""For each alert, a series, values that fire it, and values that do not."""


def test_each_alert_fires_only_for_its_cause(tmp_path):
    assert sorted(CAUSES) == sorted(re.findall(r"- alert: (\w+)", RULES))
    base, cases = HEALTHY | {"syncpoint_prepared_slots": "100x10"}, []
    base['syncpoint_transactions_total{outcome="aborted"}'] = "0+1000x10"
    for alert, (series, firing, quiet) in CAUSES.items():
        name = series if series.startswith("up{") else f"{PREFIX}_{series}"
        cases += [(base | {name: firing}, [alert]), (base | {name: quiet}, [])]
    assert check_alerts(tmp_path, *cases) == ""
    assert "SyncpointInDoubt" in check_alerts(tmp_path, (HEALTHY, ["SyncpointInDoubt"]))


def test_in_doubt_alert_fires_once_when_the_service_is_known(tmp_path):
    name = 'syncpoint_in_doubt_decided_oldest_seconds{branch_service="stock",participant="db"}'
    both = {name: "61x10", 'syncpoint_in_doubt_oldest_seconds{participant="db"}': "61x10"}
    cases = [
        (HEALTHY | {name: "61x10"}, ["SyncpointInDoubt"]),
        (HEALTHY | both, ["SyncpointInDoubt"]),
        (HEALTHY | {name: "59x10"}, []),
    ]
    assert check_alerts(tmp_path, *cases) == ""


def test_due_work_that_cannot_be_counted_alerts(tmp_path):
    unknown = {'syncpoint_due_work_unknown{kind="outbox",name="events"}': "1x10"}
    assert check_alerts(tmp_path, (HEALTHY | unknown, ["SyncpointWorkOverdue"])) == ""


def test_consumer_alert_fires_once_for_all_processes_and_states(tmp_path):
    series = {
        f'syncpoint_consumer_failing{{name="events/billing",state="{state}",job="{job}"}}': "1x10"
        for state in ("stopped", "stuck")
        for job in ("daemon", "shop")
    }
    assert check_alerts(tmp_path, (HEALTHY | series, ["SyncpointConsumerFailing"])) == ""


def test_contention_alerts_fire_once_from_daemons_and_not_for_rare_events(tmp_path):
    def report(series):
        """Return the series as two daemons and one service report them."""
        labeled = {name if "{" in name else name + "{}": values for name, values in series.items()}
        return [
            {
                f"{prefix}_{name}".replace("{", f'{{instance="{instance}",'): values
                for name, values in labeled.items()
                for prefix, instance in sources
            }
            for sources in (daemons, [*daemons, (PREFIX, "c")])
        ]

    daemons = [(f"{PREFIX}_cluster", "a"), (f"{PREFIX}_cluster", "b")]
    aborted, cases = 'transactions_total{outcome="aborted"}', []
    for name in ("Stalled", "Saturated", "Overloaded", "Aborts", "UnknownOutcomes", "Deadlocks"):
        series, firing, quiet = CAUSES[f"Syncpoint{name}"]
        for values, alerts in ((firing, [f"Syncpoint{name}"]), (quiet, [])):
            reports = report({aborted: "0+1000x10", series: values})
            cases += [(HEALTHY | each, alerts) for each in reports]
        cases += [(HEALTHY | each, []) for each in report({aborted: "0x6 1x3", series: "0x6 1x3"})]
    assert check_alerts(tmp_path, *cases) == ""


def test_saga_alert_fires_once_for_all_replicas_and_not_for_waiting_sagas(tmp_path):
    failing = {
        f'syncpoint_{name}{STEP[:-1]},job="{job}"}}': values
        for job in ("daemon", "shop")
        for name, values in (
            ("saga_steps_failing", "1x10"),
            ("saga_step_oldest_age_seconds", "9999x10"),
        )
    }
    waiting = {
        f'syncpoint_{name}{{function="order",state="waiting"}}': "999999x10"
        for name in ("sagas_unfinished", "saga_oldest_age_seconds")
    }
    cases = (HEALTHY | failing, ["SyncpointSagaFailing"]), (HEALTHY | waiting, [])
    assert check_alerts(tmp_path, *cases) == ""


def test_bug_alert_fires_once_from_a_service_or_a_daemon(tmp_path):
    service = {'syncpoint_saga_undeclared_errors_total{function="order"}': "_x8 1 1"}
    daemon = {"syncpoint_cluster_saga_undeclared_errors_total": "0x8 1 1"}
    cases = [(HEALTHY | each, ["SyncpointSagaBug"]) for each in (service, daemon, service | daemon)]
    restarted = dict.fromkeys(daemon, "3x5 0x5")
    assert check_alerts(tmp_path, *cases, (HEALTHY | restarted, [])) == ""


def test_step_error_alert_fires_once_from_a_service_or_a_daemon(tmp_path):
    labels = 'function="order",step="price",error="KeyError"'
    service = {f'syncpoint_sagas_undone_total{{{labels},job="shop"}}': "_x8 1 1"}
    daemon = {f"syncpoint_cluster_sagas_undone_total{{{labels}}}": "_x8 1 1"}
    cases = [(HEALTHY | each, ["SyncpointSagaStepError"]) for each in (daemon, service | daemon)]
    assert check_alerts(tmp_path, *cases) == ""


def test_failed_scrape_does_not_repeat_the_alert_for_an_old_error(tmp_path):
    counters = "sagas_undone", "cluster_sagas_undone", "saga_undeclared_errors"
    series = {f'syncpoint_{name}_total{{function="a"}}': "1x19 stale 1x15" for name in counters}
    series["syncpoint_sweep_seconds_count"] = "0+60x35"
    assert check_alerts(tmp_path, (series, []), minutes=35) == ""


def test_scrape_alert_finds_daemons_of_any_job_and_no_other_target(tmp_path):
    down = HEALTHY | {'up{job="pods",instance="a"}': "1 1 0x8"}
    daemon, other = (
        {f'syncpoint_cluster_stalled{{job="pods",instance="{i}"}}': "0 0"} for i in "ab"
    )
    cases = (down | daemon, ["SyncpointScrapeFailed"]), (down | other, [])
    assert check_alerts(tmp_path, *cases) == ""


def test_runbook_url_starts_with_the_configured_base(tmp_path):
    def expect(labels, base):
        annotations = {
            "summary": "No coordinator sweeps",
            "description": re.search("description: (Transactions that crashes.*)", RULES)[1],
            "runbook": f"{RUNBOOKS}#syncpointnosweep",
            "runbook_url": f"{base}/operations/troubleshooting/#syncpointnosweep",
        }
        alert = {"exp_labels": {"severity": "critical"}, "exp_annotations": annotations}
        test = {"eval_time": "5m", "alertname": "SyncpointNoSweep", "exp_alerts": [alert]}
        return {"interval": "1m", "external_labels": labels, "alert_rule_test": [test]}

    base, file = "https://docs.example/syncpoint", tmp_path / "links.yaml"
    tests = [expect({"syncpoint_manual": base}, base), expect({}, "http://127.0.0.1:8000")]
    file.write_text(json.dumps({"rule_files": [str(RULES_FILE)], "tests": tests}))
    assert promtool("test", "rules", file) == ""


def test_prometheus_configurations_are_valid():
    directory = ROOT / "docker/prometheus"
    assert promtool("check", "config", directory / "compose.yml") == ""
    assert promtool("check", "config", "--syntax-only", directory / "prometheus.yml") == ""


def list_queries():
    """Return the PromQL of the Grafana dashboard and of docs/operations/monitoring.md."""
    panels = json.loads((ROOT / "docker/grafana/syncpoint.json").read_text())["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    targets = [target for panel in panels for target in panel.get("targets", ())]
    for target in targets:
        for label in re.findall(r"{{(\w+)}}", target.get("legendFormat", "")):
            assert re.search(rf"by \([^)]*\b{label}\b", target["expr"]), target
    page = (ROOT / "docs/operations/monitoring.md").read_text()
    documented = "".join(re.findall(r"```promql\n(.*?)```", page, re.DOTALL)).splitlines()
    return [target["expr"].replace("$__rate_interval", "1m") for target in targets] + documented


def test_grafana_queries_are_valid_and_use_existing_metrics(tmp_path):
    queries = list_queries()
    rules = "".join(
        f"      - record: query_{number}\n        expr: {query}\n"
        for number, query in enumerate(queries)
    )
    file = tmp_path / "queries.yaml"
    file.write_text(f"groups:\n  - name: queries\n    rules:\n{rules}")
    assert len(queries) > 30 and promtool("check", "rules", file) == ""
    assert find_unknown_names(rules) == set()
    suffixes = {"CounterMetricFamily": "_total", "HistogramMetricFamily": "_bucket"}
    series = {f"{PREFIX}_{item.name}{suffixes.get(item.kind.__name__, '')}" for item in FAMILIES}
    assert set(re.findall(rf"{PREFIX}_\w+", rules)) <= series


def test_compose_mounts_existing_files():
    mounted = re.findall(r"- \./(\S+?):", (ROOT / "docker/compose.yaml").read_text())
    assert "grafana/syncpoint.json" in mounted
    assert [name for name in mounted if not (ROOT / "docker" / name).is_file()] == []
