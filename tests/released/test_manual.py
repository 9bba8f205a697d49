"""The examples and the manual's programs of the latest release run unedited on the present code."""

from __future__ import annotations

import pytest

from tests.released.manual import TIMEOUT, assemble_project, run_tests
from tests.released.versions import RELEASE_0_9_0
from tests.support.marks import long

HOWTO = "tests/integration/howto"
README = (
    "tests/integration/commands/test_demo.py::test_readme_example_runs",
    "tests/repository/docs/test_readme.py::test_readme_saga_prints_documented_output",
)
PARTS = {
    "readme": README,
    "guides": (
        *README,
        f"{HOWTO}/test_examples.py",
        f"{HOWTO}/test_fastapi.py",
        f"{HOWTO}/test_django.py::test_django_asgi_serves_sync_and_async_views",
        f"{HOWTO}/test_flask.py::test_flask_maps_outcomes_to_responses",
        f"{HOWTO}/test_operations_pages.py",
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
        "tests/unit/saga/worker/steps/test_step_information.py::test_guide_example_passes_on_header",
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
        f"{HOWTO}/test_log_runbooks.py",
        f"{HOWTO}/test_saga_workers_page.py",
        f"{HOWTO}/test_services_page.py",
        f"{HOWTO}/test_stuck_sagas_page.py",
    ),
    "services": (
        f"{HOWTO}/test_passwords_page.py",
        f"{HOWTO}/test_readme_kafka.py",
        f"{HOWTO}/test_readme_remote_saga.py",
        f"{HOWTO}/test_request_bursts.py",
        f"{HOWTO}/test_separate_services_page.py",
        f"{HOWTO}/test_shop_example.py",
    ),
    "processes": (
        f"{HOWTO}/test_error_responses.py",
        f"{HOWTO}/test_gevent.py",
        f"{HOWTO}/test_process_page.py",
        f"{HOWTO}/test_publishing_pages.py",
        f"{HOWTO}/test_workers.py",
    ),
    "orders": ("-m", "", f"{HOWTO}/test_orders_service.py"),
    "shop": (
        "-m",
        "",
        "tests/faults/crash/test_shop.py::test_shop_stays_consistent_under_kills[3]",
    ),
    "tutorial": ("-m", "", "tests/repository/docs/test_tutorial.py"),
}
"""The arguments of each run of pytest. An empty `-m` includes the tests that are marked `long`."""
SESSION_EXAMPLES = f"{HOWTO}/test_transactions_page.py::test_reference_session_examples"
SAGA_EXAMPLES = "tests/integration/processes/test_saga_examples.py"
DECLARE = "declare it in the saga's `errors`"
RELAY_EXAMPLES = f"{HOWTO}/test_kafka_page.py::test_relay_task_and_command_publish_the_outbox"
LRA_EXAMPLE = f"{HOWTO}/test_saga_pages.py::test_lra_configuration_allows_only_listed_callbacks"
NO_SAGAS = "'--no-sagas', '--once'] returned non-zero exit status 2"
DEPLOYMENT = f"{HOWTO}/test_operations_pages.py::test_documented_commands_are_accepted[deployment]"
EXACT_TABLE_LISTS = (
    "test_role_commands_create_tables_and_can_be_repeated",
    "test_alembic_creates_tables_and_never_drops_them[unordered]",
    "test_alembic_creates_tables_and_never_drops_them[upgraded]",
    "test_django_commands_create_tables_and_keep_their_rows[unordered]",
    "test_django_commands_create_tables_and_keep_their_rows[upgraded]",
)
"""Their commands still work, but create one more table than these tests expect."""
BREAKS = {
    LRA_EXAMPLE: "remove it, and list the participants on this machine in `lra_callbacks`",
    DEPLOYMENT: "No such option: --no-sagas",
    **{
        f"{HOWTO}/test_migrations_page.py::{test}": "public.syncpoint_saga_outbox"
        for test in EXACT_TABLE_LISTS
    },
    f"{RELAY_EXAMPLES}[default]": NO_SAGAS,
    f"{RELAY_EXAMPLES}[partitioner]": NO_SAGAS,
    f"{HOWTO}/test_saga_pages.py::test_barrier_example_takes_stock_and_puts_it_back": DECLARE,
    f"{SAGA_EXAMPLES}::test_examples_pass_tenant_to_child_and_recall_its_shipment": DECLARE,
    f"{SAGA_EXAMPLES}::test_example_compensates_unknown_outcome_by_key": 'exhausted="compensate"',
    f"{HOWTO}/test_django_page.py::test_error_without_clean_log_names_it": "OK",  # no error now
    f"{SESSION_EXAMPLES}[True-uncommitted0]": "auto_enlist=True has been removed",
    f"{SESSION_EXAMPLES}[strict-uncommitted1]": "call the session's commit() in the function",
}
"""The recorded tests that the upgrade guide says must now fail, each with a part of its error."""


@pytest.mark.timeout(TIMEOUT + 20)  # each part is a whole run of pytest
@pytest.mark.parametrize("part", [part if part == "readme" else long(part) for part in PARTS])
def test_manual_behaves_as_released(part, tmp_path):
    project = assemble_project(RELEASE_0_9_0, tmp_path)
    result = run_tests(project, *PARTS[part], *(f"--deselect={test}" for test in BREAKS))
    print(result.stdout, result.stderr)
    assert result.returncode == 0


@pytest.mark.long
@pytest.mark.timeout(TIMEOUT + 20)
@pytest.mark.parametrize("test", BREAKS, ids=lambda test: test.partition("::")[2])
def test_intended_break_names_its_fix(test, tmp_path):
    result = run_tests(assemble_project(RELEASE_0_9_0, tmp_path), test)
    print(result.stdout, result.stderr)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED
    errors = [line for line in result.stdout.splitlines() if line.startswith("E ")]
    assert any(BREAKS[test] in line for line in errors)
