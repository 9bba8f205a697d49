"""The recorded tests of the latest release's manual that fail on the present code, and why."""

from __future__ import annotations

from typing import NamedTuple

from tests.released.manual import Edit


class Break(NamedTuple):
    """An intended break of a program.

    Attributes:
        error: The part of the user's error that names the upgrade step.
        step: That step, as the upgrade guide gives it, applied to the recorded program.
    """

    error: str
    step: tuple[Edit, ...]


HOWTO = "tests/integration/howto"
DJANGO_TESTS = f"{HOWTO}/test_django_page.py"
FASTAPI_TESTS = f"{HOWTO}/test_fastapi.py"
KAFKA_TESTS = f"{HOWTO}/test_kafka_page.py"
MIGRATION_TESTS = f"{HOWTO}/test_migrations_page.py"
OPERATIONS_TESTS = f"{HOWTO}/test_operations_pages.py"
RUNBOOK_TESTS = f"{HOWTO}/test_log_runbooks.py"
SAGA_PAGE_TESTS = f"{HOWTO}/test_saga_pages.py"
SAGA_EXAMPLE_TESTS = "tests/integration/processes/test_saga_examples.py"
TRANSACTION_TESTS = f"{HOWTO}/test_transactions_page.py"

OMIT_NO_SAGAS = "--no-sagas has been removed, because only workers run sagas: omit it"
DECLARE_ERROR = "declare it in the saga's `errors`"
RELAY_COMMAND = Break(OMIT_NO_SAGAS, (Edit("docs/guides/kafka.md", " --no-sagas", ""),))


def declare_error(path: str, saga: str) -> Edit:
    """Return the step for a saga function that raises `ValueError` in order to be undone."""
    definition = f"\n    async def {saga}"
    return Edit(path, f"@sagas.saga{definition}", f"@sagas.saga(errors=(ValueError,)){definition}")


BREAKS = {
    f"{FASTAPI_TESTS}::test_fastapi_dependency_commits_before_response_only_in_function_scope": (
        Break(
            "Depends(..., scope='function')",
            (
                Edit(FASTAPI_TESTS, "[Depends(begun)]", '[Depends(begun, scope="function")]'),
                Edit(
                    FASTAPI_TESTS,
                    ', pytest.raises(RuntimeError, match="response already started"):\n'
                    '        await client.post("/too-late")',
                    ':\n        assert (await client.post("/too-late")).status_code == 409',
                ),
            ),
        )
    ),
    f"{KAFKA_TESTS}::test_relay_task_and_command_publish_the_outbox[default]": RELAY_COMMAND,
    f"{KAFKA_TESTS}::test_relay_task_and_command_publish_the_outbox[partitioner]": RELAY_COMMAND,
    f"{OPERATIONS_TESTS}::test_documented_commands_are_accepted[deployment]": Break(
        OMIT_NO_SAGAS, (Edit("docs/operations/deployment.md", " --no-sagas", ""),)
    ),
    f"{RUNBOOK_TESTS}::test_database_moves_with_its_log": Break(
        "If both are one service, give its coordinators service=",
        (Edit(RUNBOOK_TESTS, '"separate", urls)', '"separate", urls, service="shop")'),),
    ),
    f"{SAGA_PAGE_TESTS}::test_lra_configuration_allows_only_listed_callbacks": Break(
        "remove it, and list the participants on this machine in `lra_callbacks`",
        (Edit("docs/guides/lra.md", "lra_loopback = false\n", ""),),
    ),
    f"{SAGA_PAGE_TESTS}::test_barrier_example_takes_stock_and_puts_it_back": Break(
        DECLARE_ERROR, (declare_error(SAGA_PAGE_TESTS, "order(is_declined: bool) -> int"),)
    ),
    f"{SAGA_EXAMPLE_TESTS}::test_examples_pass_tenant_to_child_and_recall_its_shipment": Break(
        DECLARE_ERROR, (declare_error(SAGA_EXAMPLE_TESTS, "sell"),)
    ),
    f"{SAGA_EXAMPLE_TESTS}::test_example_compensates_unknown_outcome_by_key": Break(
        'exhausted="compensate"',
        (Edit("docs/guides/sagas.md", "(attempts=2)", '(attempts=2, exhausted="compensate")'),),
    ),
    f"{TRANSACTION_TESTS}::test_reference_session_examples[True-uncommitted0]": Break(
        "auto_enlist=True has been removed",
        (
            Edit(TRANSACTION_TESTS, "auto_enlist=mode", 'auto_enlist="strict"'),
            Edit(
                "docs/reference/transactions.md",
                "  # discarded\n",
                "\n    await session.commit()\n",
            ),
        ),
    ),
    f"{TRANSACTION_TESTS}::test_reference_session_examples[strict-uncommitted1]": Break(
        "call the session's commit() in the function",
        (
            Edit(
                "docs/reference/transactions.md",
                "  # discarded\n",
                "\n    await session.rollback()\n",
            ),
        ),
    ),
}
"""The tests whose program needs a step of the upgrade guide."""

ADD_SAGA_OUTBOX = Edit(
    MIGRATION_TESTS, '"syncpoint.log",', '"syncpoint.log", "public.syncpoint_saga_outbox",'
)
ADD_TRIGGER = Edit(MIGRATION_TESTS, '"unordered": [(1, "new")]', '"unordered": [(2, "new")]')
"""A new outbox has the trigger by default, which gives each row its second id."""
ALEMBIC_TEST = f"{MIGRATION_TESTS}::test_alembic_creates_tables_and_never_drops_them"
DJANGO_TEST = f"{MIGRATION_TESTS}::test_django_commands_create_tables_and_keep_their_rows"

OUTDATED_ASSERTIONS = {
    f"{MIGRATION_TESTS}::test_role_commands_create_tables_and_can_be_repeated": (ADD_SAGA_OUTBOX,),
    f"{ALEMBIC_TEST}[unordered]": (ADD_SAGA_OUTBOX, ADD_TRIGGER),
    f"{ALEMBIC_TEST}[ordered]": (ADD_SAGA_OUTBOX,),
    f"{ALEMBIC_TEST}[upgraded]": (ADD_SAGA_OUTBOX,),
    f"{DJANGO_TEST}[unordered]": (ADD_SAGA_OUTBOX, ADD_TRIGGER),
    f"{DJANGO_TEST}[ordered]": (ADD_SAGA_OUTBOX,),
    f"{DJANGO_TEST}[upgraded]": (ADD_SAGA_OUTBOX,),
    # The Django tests that failed without `clean_log` now pass.
    f"{DJANGO_TESTS}::test_error_without_clean_log_names_it": (
        Edit(DJANGO_TESTS, '"--no-input", code=1)', '"--no-input")'),
        Edit(DJANGO_TESTS, "len(fixes) == 2", "not fixes"),
    ),
}
"""The tests whose program needs no step, with the corrections of their assertions."""
