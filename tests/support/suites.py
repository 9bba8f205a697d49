"""A pytest plugin with the option `--suite`, which selects the tests of one make target.

Every test belongs to exactly one suite:

- `main` is `make test`. It needs only PostgreSQL, Kafka and etcd. `make quick` is its unit tests.
- `remainder` has all other unmarked tests, including those of any new integration module.
- Each key of `LONG_PARTS` has a share of the tests marked `long`, for `make test-long`.
- `docker` has the tests marked `docker`.

Patterns are globs, which match the start of a test's id below `tests/`.

On Kafka 3, every run leaves out the tests that are marked `kafka4` or whose parameter `mode` is
`prepared`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support.areas import TESTS
from tests.support.servers.kafka_versions import LATEST, VERSION

MAIN = (
    "unit/",
    # Conventions, and the promises of the manual
    "repository/test_conventions.py",
    "repository/test_log_calls.py",
    "repository/test_log_table.py",
    "repository/test_orm_state.py",
    "repository/test_private_uses.py",
    "repository/test_tidy.py",
    "repository/docs/test_guarantees.py",
    "repository/docs/test_pages.py",
    "repository/docs/test_readme.py",
    # A sample of each simulation
    "models/ballots/",
    "models/direct_rounds/test_direct_search.py::test_direct_rounds*relays=1",
    "models/exhaustive/test_exhaustive.py::test_no_state_breaks_an_invariant",
    "models/saga_simulation/",
    "models/simulation/",
    # Crash points
    "faults/crash/test_process_crashes.py",
    "faults/crash/test_kafka_crash.py",
    "faults/crash/test_saga_crash.py",
    "faults/crash/test_shared_log_crash.py",
    # The latest release
    "released/test_data_0_9_0.py",
    # Interfaces
    "integration/conformance/test_journal.py",
    "integration/conformance/test_log.py",
    "integration/conformance/test_participant.py",
    "integration/overlaps/test_postgresql_overlaps.py::test_every_pair_of_write_paths",
    # PostgreSQL and the ORMs
    "integration/backup/test_restore.py",
    "integration/cancellation/",
    "integration/differential/",
    "integration/django/test_django_migrations.py::test_changed_table_definition*",
    "integration/orm/test_auto_enlist.py",
    "integration/orm/test_auto_rollback.py",
    "integration/orm/test_inherited_tenant.py",
    "integration/orm/test_uncommitted_changes.py",
    "integration/postgres/barriers/test_barriers.py",
    "integration/postgres/locks/test_fences.py",
    "integration/postgres/log/test_colocated_commit.py",
    "integration/postgres/log/test_log_follows.py::test_switchover",
    "integration/postgres/managed/test_enlist.py",
    "integration/postgres/managed/test_managed_connections.py",
    "integration/postgres/orm/test_sessions.py",
    "integration/postgres/testing/test_testing_saga_outbox.py::test_synchronous_client*",
    "integration/postgres/transaction/test_blocking_postgres.py",
    "integration/postgres/transaction/test_coordinator.py",
    "integration/postgres/transaction/test_round_trips.py",
    "integration/postgres/transaction/test_snapshot_totals.py",
    "integration/postgres/twophase/test_postgres_votes.py",
    "integration/programs/test_programs.py::test_sample_agrees*asyncpg-strict-two",
    "integration/tasks/test_table.py::test_sample",
    # Kafka
    "integration/kafka/test_consumer.py",
    "integration/kafka/test_modes.py",
    "integration/kafka/test_ordered_programs.py::test_race_keeps*assign_then_send",
    "integration/kafka/test_outbox.py",
    "integration/kafka/test_recover.py",
    "integration/kafka/test_relay_wakeups.py::test_commit_wakes*",
    "integration/kafka/test_send_on_connection.py::test_connection_conforms*commit_and_rollback",
    "integration/kafka/test_uncommitted_records.py::test_f*_unless_request_has_failed",
    # etcd, locks and limits
    "integration/etcd/test_etcd_members.py",
    "integration/etcd/test_processes.py",
    "integration/stores/test_limits_on_logs.py",
    "integration/stores/test_locks_on_logs.py",
    # Sagas
    "integration/sagas/test_enqueue.py",
    "integration/sagas/test_outbox_calls.py::test_connection_conforms*and_savepoints",
    "integration/sagas/test_outbox_mover.py::test_paused_worker*",
    "integration/sagas/test_schedules.py",
    "integration/sagas/test_send_in_transaction.py",
    "integration/sagas/test_worker.py",
    # HTTP services, commands and the daemon
    "integration/services/lra/test_lra_services.py",
    "integration/services/test_services.py",
    "integration/services/test_stale_reads.py::test_stale_read_aborts_and_loops",
    "integration/services/test_stand_in.py::test_stand_in_agrees",
    "integration/commands/test_resolve.py",
    "integration/server/test_serve.py",
)

SLOW = (
    "faults/crash/test_kafka_crash.py::*broker killed",
    "faults/crash/test_kafka_crash.py::*last_resource,",
    "faults/crash/test_process_crashes.py::*killed, 18 cases",
    "faults/crash/test_process_crashes.py::*killed, 40 cases",
    "faults/crash/test_process_crashes.py::*process paused",
    "integration/backup/test_restore.py::test_backup_under_load",
    "integration/backup/test_restore.py::test_restore_keeps_two_databases",
    "integration/conformance/test_log.py::*paxos",
    "integration/conformance/test_participant.py::test_driver_conformance",
    "integration/differential/test_django_orm.py::test_django_libraries",
    "integration/differential/test_engines_and_drivers.py::test_matrix",
    "integration/differential/test_slow_transactions.py",
    "integration/differential/test_startup_outage.py",
    "integration/etcd/test_etcd_members.py::test_etcd_outage",
    "integration/postgres/transaction/test_snapshot_totals.py::*several_coordinators",
    "integration/sagas/test_worker.py",
    "integration/server/test_serve.py",
    "integration/stores/test_locks_on_logs.py::test_next_holder_waits",
    "models/exhaustive/test_exhaustive.py::test_no_state*a branch that cannot prepare",
    "models/exhaustive/test_exhaustive.py::test_no_state*a called service",
    "models/exhaustive/test_exhaustive.py::test_no_state*a key that is held",
    "models/exhaustive/test_exhaustive.py::test_no_state*forgetting",
    "models/exhaustive/test_exhaustive.py::test_no_state*two branches",
    "models/saga_simulation/children/",
    "models/saga_simulation/test_functions.py",
    "models/saga_simulation/test_functions_and_core.py",
    "models/saga_simulation/test_long_steps.py",
    "models/saga_simulation/test_saga_seeds.py::*hash_seed",
    "models/saga_simulation/test_saga_seeds.py::test_failing_world",
    "models/simulation/test_seeds.py::*hash_seed",
    "models/simulation/test_seeds.py::*interrupted",
    "models/simulation/test_seeds.py::*replay_command",
    "models/simulation/test_snapshot_seeds.py",
    "repository/test_tidy.py::test_no_module_is_an_orphan",
    "unit/coordinator/engine/test_limiter_adaptation.py",
    "unit/coordinator/engine/test_logging_protocol.py",
    "unit/coordinator/engine/test_overload.py",
    "unit/coordinator/log/test_log_overload.py",
    "unit/coordinator/members/test_election.py",
    "unit/coordinator/members/test_progress.py",
    "unit/coordinator/runtime/test_temporary_errors.py::test_step_without_attempts*600",
    "unit/coordinator/stores/test_etcd_messages.py::*protobuf",
    "unit/coordinator/test_passwords.py::test_password_is_hidden_in_",
    "unit/coordinator/test_snapshot.py::test_stream_of_readers",
    "unit/coordinator/test_url_masking.py::test_masking_of_urls_is_linear",
    "unit/coordinator/testing/test_saga_clock.py::test_network_errors",
    "unit/coordinator/transaction/test_fingerprint.py::test_different_arguments_are_conflict",
    "unit/coordinator/transaction/test_fingerprint.py::test_equal_arguments_are_duplicate",
    "unit/coordinator/transaction/test_key_origin.py::test_only_key_of_other_service",
    "unit/coordinator/transaction/test_retried_uploads.py",
    "unit/coordinator/transaction/test_simultaneous_timeouts.py",
    "unit/coordinator/values/test_codec.py::test_round_trip_of_nested_types",
    "unit/coordinator/values/test_payload_codec.py",
    "unit/operations/admin/test_in_doubt.py",
    "unit/operations/admin/test_interventions.py::test_every_reachable_state",
    "unit/operations/cli/test_auditing.py",
    "unit/operations/server/api/",
    "unit/operations/server/dashboard/",
    "unit/participants/http/test_overload.py",
    "unit/participants/kafka/test_consumer_failures.py::test_record_is_not_skipped",
    "unit/protocol/test_document.py",
    "unit/protocol/test_rules.py",
    "unit/saga/journal/test_workers.py::test_worker_publishes",
    "unit/saga/replay/test_cancellation_differential.py",
    "unit/saga/replay/test_context_variables.py",
    "unit/saga/serialization/test_declared_errors.py",
    "unit/saga/serialization/test_values.py::test_digest_ignores_new_field",
    "unit/saga/worker/child_sagas/test_child_effects.py",
    "unit/saga/worker/child_sagas/test_remote_calls.py",
    "unit/saga/worker/child_sagas/test_repeated_remote_calls.py",
    "unit/saga/worker/concurrency/test_capacity.py",
    "unit/saga/worker/child_sagas/test_children.py",
    "unit/saga/worker/concurrency/test_combined_backlog.py",
    "unit/saga/worker/concurrency/test_overload.py",
    "unit/saga/worker/concurrency/test_priority.py",
    "unit/saga/worker/concurrency/test_start_gate.py",
    "unit/saga/worker/discovery/test_takeovers.py",
    "unit/saga/worker/steps/test_default_policy.py::test_network_error_is_retried",
    "unit/saga/worker/steps/test_stalls.py",
    "unit/saga/worker/test_conditions.py",
    "unit/saga/worker/test_clients.py",
    "unit/saga/worker/test_engine_limits.py",
    "unit/saga/worker/test_park_logging.py",
    "unit/saga/worker/test_thread_waits.py",
    "unit/saga/worker/discovery/test_crash_loop.py",
    "unit/saga/worker/discovery/test_fitness.py",
    "unit/saga/worker/discovery/test_foreign_backlog.py",
    "unit/saga/worker/concurrency/test_limits.py",
    "unit/saga/worker/concurrency/test_lock_backlog.py",
    "unit/saga/worker/steps/test_parked_steps.py",
    "unit/saga/worker/test_row_waits.py",
    "unit/saga/worker/discovery/test_scan_warnings.py",
    "unit/saga/worker/test_start.py::test_burst_of_starts",
    "unit/saga/worker/concurrency/test_thread_pool.py",
    "unit/saga/worker/concurrency/test_workloads.py",
)
"""Large matrices and long scenarios, which `main` leaves to `remainder` except for `SAMPLES`."""

SAMPLES = (
    "integration/sagas/test_worker.py::test_worker_resumes",
    "integration/server/test_serve.py::test_daemon_recovers_killed_service",
    "unit/coordinator/members/test_election.py::test_closed_connection_proves_nothing_after",
    "unit/coordinator/members/test_progress.py::test_healthy_sweepers_finish_a_crash",
    "unit/coordinator/members/test_progress.py::test_one_healthy_member*takeover-login",
    "unit/operations/server/api/test_endpoints.py",
    "unit/saga/worker/concurrency/test_capacity.py::test_retr",
    "unit/saga/worker/test_engine_limits.py::test_loop_over_a_rejected_step",
    "unit/saga/worker/test_row_waits.py::test_committed_step_waits",
    "unit/saga/worker/child_sagas/test_children.py::test_timeout_stops_child",
    "unit/saga/worker/discovery/test_crash_loop.py::test_crashing_saga_is_parked",
    "unit/saga/worker/concurrency/test_limits.py::test_limit_applies_to_each_key",
    "unit/saga/worker/concurrency/test_workloads.py::test_hung_steps_leave_a_slot",
)

_NOT_IN_MAIN = re.compile(
    r"planted|mysql|mariadb|asyncmy|consul|zookeeper|pgbouncer|pooler|postgres 15", re.IGNORECASE
)
"""Matches the ids of tests of checkers, and of tests on other servers, except for unit tests."""

_OTHER_PROGRAMS = (
    "CADDY",
    "CHROMIUM",
    "CONSUL",
    "MARIADB",
    "MYSQL",
    "NGINX",
    "PGBOUNCER",
    "PROMTOOL",
    "ZOOKEEPER_JARS",
)

LONG_PARTS = {
    "models": ("models/", "unit/"),
    "crash-asyncpg": ("faults/crash/test_driver_crashes.py::*asyncpg",),
    "crash-psycopg2": ("faults/crash/test_driver_crashes.py",),
    "crash-mariadb": (
        "faults/crash/test_mysql_crash.py",
        "faults/crash/test_mysql_killed_sessions.py",
    ),
    "crash": ("faults/crash/",),
    "soak": ("faults/torture/test_soak.py",),  # alone, because its bounds are in real time
    "soak-kafka": ("faults/torture/test_kafka_soak.py",),
    "torture": ("faults/",),
    "released": ("released/",),
    "conformance": ("integration/conformance/",),
    "cancellation": ("integration/cancellation/",),
    "isolation": ("integration/isolation/",),
    "overlaps": ("integration/overlaps/",),
    "postgres": ("integration/postgres/",),
    "orm": ("integration/differential/", "integration/django/", "integration/orm/"),
    "programs": ("integration/programs/",),
    "kafka-requests": ("integration/kafka/test_late_requests.py",),
    "consuming": ("integration/kafka/consuming/",),
    "kafka": ("integration/kafka/",),
    "operations": ("integration/api/", "integration/commands/", "integration/server/"),
    "other": ("",),
}
"""A long test belongs to the first part that matches it."""


def suite_of(test: str, markers: Collection[str]) -> str:
    """Return the suite of a test, given its id below `tests/` and the names of its markers."""
    if "docker" in markers:
        return "docker"
    if "long" in markers:
        return next(part for part, patterns in LONG_PARTS.items() if _matches(test, patterns))
    if _matches(test, SLOW) and not _matches(test, SAMPLES):
        return "remainder"
    is_left_out = _NOT_IN_MAIN.search(test) and not test.startswith("unit/")
    return "main" if _matches(test, MAIN) and not is_left_out else "remainder"


def _matches(test: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(test, f"{pattern}*") for pattern in patterns)


def _needs_kafka_4(item: pytest.Item) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return parameters.get("mode") == "prepared" or item.get_closest_marker("kafka4") is not None


def pytest_addoption(parser: pytest.Parser) -> None:
    choices = ["main", "remainder", *LONG_PARTS]
    parser.addoption("--suite", choices=choices, help="run only the tests of this suite")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    suite = config.getoption("suite")
    if suite in LONG_PARTS:
        config.option.markexpr = "long"
    if suite == "main":
        # A test that needs another program then fails even on a machine that has it.
        for program in _OTHER_PROGRAMS:
            os.environ[f"SYNCPOINT_{program}"] = "not available in `make test`"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the import of modules that cannot have a test of the suite."""
    patterns = {"main": MAIN, **LONG_PARTS}.get(config.getoption("suite"))
    if patterns and collection_path.suffix == ".py" and collection_path.is_relative_to(TESTS):
        modules = [pattern.partition("::")[0] for pattern in patterns]
        return not _matches(collection_path.relative_to(TESTS).as_posix(), modules) or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite = config.getoption("suite")
    selected = []
    deselected = []
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        is_in_suite = not suite or suite_of(item.nodeid.removeprefix("tests/"), markers) == suite
        if is_in_suite and (VERSION == LATEST or not _needs_kafka_4(item)):
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
