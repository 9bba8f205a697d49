"""The examples and the manual's programs of the latest release run on the present code.

Each runs unedited, or fails with an error that names its upgrade step, and works after that step.
"""

from __future__ import annotations

import itertools
import re

import pytest

from tests.released.manual import ARCHIVE, TIMEOUT, assemble_project, collect_errors, run_tests
from tests.released.manual_breaks import BREAKS, OUTDATED_ASSERTIONS
from tests.released.versions import RELEASE_0_9_0, unpack_data
from tests.support.marks import long

HOWTO = "tests/integration/howto"
PARTS = {
    "readme": (
        "tests/integration/commands/test_demo.py::test_readme_example_runs",
        "tests/repository/docs/test_readme.py::test_readme_saga_prints_documented_output",
    ),
    "guides": (
        f"{HOWTO}/test_examples.py",
        f"{HOWTO}/test_fastapi.py",
        f"{HOWTO}/test_operations_pages.py",
        f"{HOWTO}/test_page.py",
        f"{HOWTO}/test_participant_page.py",
        f"{HOWTO}/test_saga_pages.py",
        f"{HOWTO}/test_script.py",
        f"{HOWTO}/test_transactions_page.py",
        "tests/integration/kafka/test_consumer.py"
        "::test_consume_example_stores_orders_and_forwards_invalid_ones",
        "tests/integration/mysql/test_mysql_page.py",
        "tests/integration/processes/test_saga_examples.py",
        "tests/integration/sagas/test_schedules.py::test_manual_example_sends_invoices_each_night",
        "tests/integration/stores/test_limits_on_logs.py::test_limit_example_of_manual_runs",
        "tests/unit/saga/worker/steps/test_step_information.py"
        "::test_reference_example_passes_on_header",
    ),
    "frameworks": (
        f"{HOWTO}/test_celery.py",
        f"{HOWTO}/test_django.py",
        f"{HOWTO}/test_flask.py",
        f"{HOWTO}/test_migrations_page.py",
        f"{HOWTO}/test_postgresql_and_kafka_page.py",
    ),
    "pages": (
        f"{HOWTO}/test_configuration_page.py",
        f"{HOWTO}/test_deployment_page.py",
        f"{HOWTO}/test_django_page.py",
        f"{HOWTO}/test_kafka_page.py",
        f"{HOWTO}/test_saga_workers_page.py",
        f"{HOWTO}/test_services_page.py",
    ),
    "runbooks": (
        f"{HOWTO}/test_log_runbooks.py",
        f"{HOWTO}/test_stuck_sagas_page.py",
        "tests/integration/backup/test_page.py",
        "tests/integration/kafka/consuming/test_commands.py::test_commands_of_the_manual",
    ),
    "daemon": (
        "tests/integration/monitoring/test_alert_rules.py"
        "::test_grafana_queries_are_valid_and_use_existing_metrics",
        "tests/integration/server/test_behind_proxies.py"
        "::test_documented_proxy_configuration_allows_login",
        "tests/integration/server/test_single_sign_on.py::test_user_logs_in_acts_and_logs_out",
        "tests/integration/server/test_starting_sagas.py::test_limited_token_starts_only_its_sagas",
        "tests/unit/coordinator/runtime/test_log_output.py::test_documented_rendering_example_works",
        "tests/unit/coordinator/values/test_payload_codec.py",
    ),
    "services": (
        f"{HOWTO}/test_passwords_page.py",
        f"{HOWTO}/test_readme_kafka.py",
        f"{HOWTO}/test_readme_remote_saga.py",
        f"{HOWTO}/test_request_bursts.py",
        f"{HOWTO}/test_separate_services_page.py",
        f"{HOWTO}/test_shop_example.py",
        "tests/integration/services/test_secret_rotation.py",
    ),
    "processes": (
        f"{HOWTO}/test_error_responses.py",
        f"{HOWTO}/test_gevent.py",
        f"{HOWTO}/test_process_page.py",
        f"{HOWTO}/test_publishing_pages.py",
        f"{HOWTO}/test_workers.py",
    ),
    "orders": (f"{HOWTO}/test_orders_service.py",),
    "shop": ("tests/faults/crash/test_shop.py::test_shop_stays_consistent_under_kills[3]",),
    "tutorial": ("tests/repository/docs/test_tutorial.py",),
}
"""The tests of each run of pytest: recorded ones, and present ones that read the recorded files."""
NOT_PROGRAMS = {
    "tests/repository/docs/test_readme.py::test_links_lead_to_existing_files_and_headings",
}
"""The recorded tests that concern no program."""
FAILING = BREAKS | OUTDATED_ASSERTIONS


def test_parts_cover_every_recorded_test(tmp_path):
    folder = unpack_data(tmp_path, RELEASE_0_9_0, ARCHIVE)
    selected = {test for part in PARTS.values() for test in part}
    recorded = {
        f"{path.relative_to(folder)}::{name}"
        for path in folder.glob("tests/**/test_*.py")
        for name in re.findall(r"^(?:async )?def (test_\w+)", path.read_text("utf-8"), re.MULTILINE)
    }
    omitted = {test for test in recorded if not selected & {test, test.partition("::")[0]}}
    assert omitted == NOT_PROGRAMS


@pytest.mark.timeout(TIMEOUT + 20)  # each part is a whole run of pytest
@pytest.mark.parametrize("part", [part if part == "readme" else long(part) for part in PARTS])
def test_manual_behaves_as_released(part, tmp_path):
    project = assemble_project(RELEASE_0_9_0, tmp_path)
    result = run_tests(project, *PARTS[part], *(f"--deselect={test}" for test in FAILING))
    assert result.returncode == 0


@pytest.mark.long
@pytest.mark.timeout(TIMEOUT + 20)
def test_listed_tests_fail_and_each_break_names_its_step(tmp_path):
    errors = collect_errors(assemble_project(RELEASE_0_9_0, tmp_path), *FAILING)
    assert set(errors) == set(FAILING)
    assert [test for test in BREAKS if BREAKS[test].error not in errors[test]] == []


def group_breaks() -> list[list[str]]:
    """Divide `BREAKS` into runs of pytest, so that no run replaces one text in two ways."""

    def is_conflict(first: str, second: str) -> bool:
        pairs = itertools.product(BREAKS[first].step, BREAKS[second].step)
        return any(a != b and (a.path, a.old) == (b.path, b.old) for a, b in pairs)

    groups: list[list[str]] = []
    for test in BREAKS:
        for group in groups:
            if not any(is_conflict(test, other) for other in group):
                group.append(test)
                break
        else:
            groups.append([test])
    return groups


@pytest.mark.long
@pytest.mark.timeout(TIMEOUT + 20)
@pytest.mark.parametrize("tests", group_breaks())
def test_broken_programs_work_after_their_steps(tests, tmp_path):
    project = assemble_project(RELEASE_0_9_0, tmp_path)
    for edit in {edit for test in tests for edit in BREAKS[test].step}:
        edit.apply(project)
    assert run_tests(project, *tests).returncode == 0


@pytest.mark.long
@pytest.mark.timeout(TIMEOUT + 20)
def test_unedited_programs_pass_corrected_assertions(tmp_path):
    project = assemble_project(RELEASE_0_9_0, tmp_path)
    for edit in {edit for edits in OUTDATED_ASSERTIONS.values() for edit in edits}:
        edit.apply(project)
    assert run_tests(project, *OUTDATED_ASSERTIONS).returncode == 0
