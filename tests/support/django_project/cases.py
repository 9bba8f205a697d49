"""The project's tests, which both Django's runner and pytest-django run in a subprocess."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from threading import Barrier
from unittest.mock import patch
from wsgiref.simple_server import make_server

import httpx
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import got_request_exception
from django.db import DatabaseError, Error, IntegrityError, connection, connections, transaction
from django.db.backends.postgresql.psycopg_any import IsolationLevel
from django.db.models.signals import post_delete, post_save
from django.test import TestCase, TransactionTestCase

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.django import participant
from syncpoint.http import Services, WSGITransactionMiddleware
from syncpoint.schema import schema_statements
from syncpoint.testing import rolled_back_blocking, unreachable, vote_no
from tests.support.deadlines import expire, expire_after_begin
from tests.support.django_project.models import Entry, Order
from tests.support.django_project.shop import coordinator, ledger, orders, place
from tests.support.waiting import PATIENCE, until_blocking

IS_MYSQL = connection.vendor == "mysql"
NOTHING, LAMP = ([], []), (["lamp"], ["lamp"])


def run(*steps, **options):
    """Call the steps in one transactional function."""
    return coordinator.transactional(**options)(lambda: [step() for step in steps])()


def fail():
    raise KeyError("mine")


def names():
    return tuple(sorted(model.objects.values_list("name", flat=True)) for model in (Order, Entry))


def in_thread(function):
    """Call a function on new connections."""

    def call():
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as threads:
        return threads.submit(call).result()


def committed():
    return in_thread(names)


def execute(statement, parameters=None):
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchone()[0] if cursor.description else None


def kill_connection():
    session = execute("SELECT connection_id()" if IS_MYSQL else "SELECT pg_backend_pid()")
    kill = "KILL %s" if IS_MYSQL else "SELECT pg_terminate_backend(%s, 60000)"
    in_thread(lambda: execute(kill, [session]))


class Common:
    """The behavior that is the same in a real transaction and in that of a `TestCase`."""

    databases = frozenset({"default", "ledger"})

    @classmethod
    def setUpClass(cls):
        head = "CREATE FUNCTION put_order(n int) RETURNS int"
        insert = f"INSERT INTO {Order._meta.db_table} (name) VALUES ('put')"
        body = f"BEGIN IF n > 0 THEN {insert}; END IF; RETURN n; END"
        tail = f"DETERMINISTIC {body}" if IS_MYSQL else f"LANGUAGE plpgsql AS $${body}$$"
        execute(f"{head} {tail}")
        cls.addClassCleanup(execute, "DROP FUNCTION put_order")
        super().setUpClass()

    def test_return_commits_and_exception_rolls_back(self):
        with pytest.raises(KeyError, match="mine"):
            run(place, fail)
        assert names() == NOTHING
        run(place)
        assert names() == LAMP

    def test_undone_atomic_aborts_unless_it_covers_both_databases(self):
        def undo(*aliases):
            with suppress(KeyError), ExitStack() as blocks:
                for alias in aliases:
                    blocks.enter_context(transaction.atomic(alias))
                place()
                fail()

        with pytest.raises(TransactionAborted, match="cannot undo a write to ledger"):
            run(partial(undo, "default"))
        assert names() == NOTHING
        run(partial(undo, "default", "ledger"), partial(undo, "ledger", "default"), place)
        assert names() == LAMP

    def test_snapshot_sees_earlier_work(self):
        run(place)
        with coordinator.blocking.snapshot(orders, ledger):
            assert names() == LAMP

    def test_snapshot_rejects_a_write(self):
        error = pytest.raises((DatabaseError, TransactionError), match="read-only")
        with error, coordinator.blocking.snapshot(orders, ledger):
            place()
        assert names() == NOTHING

    def test_only_the_block_that_has_written_is_rejected(self):
        @transaction.atomic
        def view(first):
            first()
            run(place)

        User.objects.create(username="fixture")
        statements = () if IS_MYSQL else ("NOTIFY orders", "SELECT pg_advisory_xact_lock(1)")
        others = [partial(execute, statement) for statement in statements]
        for first in (Order.objects.create, User.objects.select_for_update().first, *others):
            with pytest.raises(ConfigurationError, match="transaction that"):
                view(first)
        view(User.objects.count)
        assert names() == LAMP

    def test_write_is_rejected_in_any_form(self):
        table = Order._meta.db_table
        writes = [
            partial(execute, "SELECT put_order(1)"),
            partial(execute, f"/* tag */ INSERT INTO {table} (name) VALUES ('raw')"),
            partial(Order.objects.update, name="no row"),
            Order.objects.select_for_update(skip_locked=True).first,
        ]
        for write in writes:
            with pytest.raises(ConfigurationError, match="action that"), transaction.atomic():
                write()
                run(place)
            error = pytest.raises((DatabaseError, TransactionError), match=r"(?i)read.only")
            with error, transaction.atomic(), coordinator.blocking.snapshot(orders):
                write()
        with transaction.atomic():
            execute("SELECT lower('a') -- for update" if IS_MYSQL else "SELECT put_order(0)")
            run(place)
        assert names() == LAMP

    def test_first_atomic_is_savepoint(self):
        def undo():
            with suppress(KeyError), transaction.atomic():
                Order.objects.create(name="undone")
                fail()

        with pytest.raises(KeyError, match="mine"):
            run(transaction.atomic(place), fail)
        run(undo, place)
        assert names() == LAMP

    def test_durable_block_is_rejected(self):
        with pytest.raises(RuntimeError, match="durable"):
            run(transaction.atomic(durable=True)(place))

    def test_methods_that_need_a_transaction_work(self):
        def work():
            assert not list(Order.objects.select_for_update().iterator())
            assert Order.objects.get_or_create(name="lamp")[1]
            with pytest.raises(IntegrityError, match="lamp"), transaction.atomic():
                Order.objects.create(name="lamp")
            assert Entry.objects.update_or_create(name="lamp")[1]

        run(work)
        assert names() == LAMP

    def test_rollback_flag_aborts(self):
        def veto(**_):
            fail()

        def delete():
            with suppress(KeyError):
                Order.objects.get().delete()

        def write_ledger():
            Entry.objects.create(name="lost")

        def mark():
            transaction.set_rollback(True)

        run(place)
        post_delete.connect(veto, Order)
        self.addCleanup(post_delete.disconnect, veto, Order)
        for steps in [(mark, write_ledger), (lambda: place("lost"), mark), (write_ledger, delete)]:
            with pytest.raises(TransactionAborted, match="marked for rollback"):
                run(*steps)
        assert names() == LAMP

    def test_swallowed_error_aborts(self):
        def swallow():
            with suppress(DatabaseError), connections["ledger"].cursor() as cursor:
                cursor.execute("SELECT 1 / 0")

        with pytest.raises(TransactionAborted, match=r"ledger"):
            run(place, swallow)
        assert names() == NOTHING

    def test_participant_connection_is_same_branch(self):
        def insert():
            with closing(orders.blocking.connection().cursor()) as cursor:
                cursor.execute(f"INSERT INTO {Order._meta.db_table} (name) VALUES ('raw')")
            orders.blocking.enlist(connection)
            assert Order.objects.get().name == "raw"

        with pytest.raises(KeyError, match="mine"):
            run(insert, fail)
        assert names() == NOTHING

    def test_suspended_transaction_is_not_joined(self):
        for propagation in ("requires_new", "not_supported"):
            for first in (names, int):
                with pytest.raises(TransactionError, match="belongs to a suspended transaction"):
                    run(first, coordinator.transactional(propagation=propagation)(place))
        run(coordinator.transactional(propagation="requires_new")(lambda: None), place)
        assert names() == LAMP

    def test_not_supported_leaves_callbacks_and_rollback_flag_alone(self):
        calls = []

        @coordinator.transactional(propagation="not_supported")
        def outside():
            transaction.on_commit(lambda: calls.append("callback"))
            calls.append("returned")
            with pytest.raises(transaction.TransactionManagementError, match="outside of an"):
                transaction.set_rollback(True)

        run(place, outside)
        assert (calls, names()) == (["callback", "returned"], LAMP)

    def test_rolled_back_discards_work(self):
        with rolled_back_blocking(coordinator):
            run(place)
            assert names() == LAMP
        assert names() == NOTHING


class InTestTransaction(Common, TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.user = User.objects.create(username="ada")

    def test_view_sees_test_data_and_commits_nothing(self):
        self.client.force_login(self.user)
        self.client.get("/", work=lambda: run(User.objects.get, place))
        assert (names(), committed()) == (LAMP, NOTHING)

    def test_serializable_block_is_rejected_only_after_a_read(self):
        level = "serializable" if IS_MYSQL else IsolationLevel.SERIALIZABLE
        with patch.object(connections["default"], "isolation_level", level), transaction.atomic():
            run(place)
            User.objects.count()
            with pytest.raises(ConfigurationError, match="transaction that"):
                run(names)

    def test_callbacks_are_captured(self):
        seen = []
        with self.captureOnCommitCallbacks(execute=True):
            with suppress(KeyError):
                run(place, lambda: transaction.on_commit(lambda: seen.append("aborted")), fail)
            run(lambda: transaction.on_commit(lambda: seen.append("committed")), place)
            assert seen == []
        assert seen == ["committed"]


class Committing(Common, TransactionTestCase):
    def request(self, work):
        self.client.force_login(User.objects.get_or_create(username="ada")[0])
        assert self.client.get("/", work=work).status_code == 200

    def test_no_vote_rolls_back_both(self):
        with vote_no(ledger), pytest.raises(TransactionAborted, match="refused by the test"):
            run(place)
        assert committed() == NOTHING

    def test_deadlock_across_aliases_has_one_victim(self):
        barrier = Barrier(2)

        def insert(first, second):
            steps = [partial(model.objects.create, name="lamp") for model in (first, second)]
            return in_thread(lambda: run(steps[0], barrier.wait, steps[1], timeout=PATIENCE))

        with ThreadPoolExecutor(2) as threads:
            calls = [threads.submit(insert, Order, Entry), threads.submit(insert, Entry, Order)]
        (error,) = filter(None, (call.exception() for call in calls))
        assert isinstance(error, TransactionAborted) and "deadlock detected" in str(error)
        assert committed() == LAMP

    def test_new_thread_connects_only_to_the_alias_that_it_uses(self):
        def work():
            run(lambda: Order.objects.get_or_create(name="lamp"))
            assert connections["ledger"].connection is None and connection.get_autocommit()

        in_thread(work)
        assert committed() == (["lamp"], [])

    def test_callbacks_run_once_after_the_commit(self):
        seen, attempts = [], []

        def work():
            transaction.on_commit(fail)
            transaction.on_commit(lambda: seen.append((names(), committed())), robust=True)
            with suppress(KeyError), transaction.atomic():
                transaction.on_commit(lambda: seen.append("undone"))
                fail()
            place()
            attempts.append(None)
            if len(attempts) == 1:
                raise TransactionAborted("again", retryable=True)

        with self.assertLogs("syncpoint.transactional", "ERROR"):
            in_thread(lambda: run(work, attempts=2))
        assert seen == [(LAMP, LAMP)]

    def test_callback_runs_if_only_another_alias_wrote(self):
        seen = []

        def work():
            transaction.on_commit(lambda: seen.append(committed()))
            Entry.objects.create(name="lamp")

        self.request(lambda: (run(work), seen.append("returned")))
        assert seen == [([], ["lamp"]), "returned"]

    def test_view_continues_after_the_commit(self):
        seen = []

        def work():
            transaction.on_commit(lambda: seen.append("view"))
            Entry.objects.count()
            run(place)
            assert committed() == LAMP
            with transaction.atomic():  # its savepoint must outlast the branch
                with suppress(KeyError):
                    run(lambda: place("lost"), fail)
                place("desk")
            assert committed() == LAMP and not seen

        self.request(work)
        assert (committed(), seen) == ((["desk", "lamp"],) * 2, ["view"])

    def test_failing_view_keeps_the_commit_and_the_work_of_its_callbacks(self):
        def announce():
            transaction.on_commit(lambda: place("sent"))

        with pytest.raises(KeyError, match="mine"), self.assertLogs("django.request"):
            self.request(lambda: (run(place, announce), place("lost"), fail()))
        assert committed() == (["lamp", "sent"],) * 2

    def test_view_that_has_written_is_rejected(self):
        def work():
            Order.objects.create(name="early")
            with pytest.raises(ConfigurationError, match=r"transaction that"):
                run(place)

        self.request(work)
        assert committed() == (["early"], [])

    def test_caught_rejection_aborts(self):
        def read():
            with suppress(ConfigurationError):
                Order.objects.count()

        with transaction.atomic():
            Order.objects.create(name="early")
            with pytest.raises(TransactionAborted, match="marked for rollback"):
                run(read, lambda: Entry.objects.create(name="half"))
        assert committed() == (["early"], [])

    def test_procedure_call_counts_as_statement(self):
        insert = f"INSERT INTO {Order._meta.db_table} (name) VALUES ('called')"
        function = f"FUNCTION put() RETURNS void LANGUAGE sql AS $${insert}$$"
        execute(f"CREATE PROCEDURE put() {insert}" if IS_MYSQL else f"CREATE {function}")
        with connection.cursor() as cursor:
            with pytest.raises(KeyError, match="mine"):
                run(lambda: cursor.callproc("put"), fail)
            with pytest.raises(ConfigurationError, match="transaction that"), transaction.atomic():
                cursor.callproc("put")
                run(place)
        assert committed() == NOTHING

    def test_manual_savepoint_outlasts_the_branch(self):
        with transaction.atomic():
            savepoint = transaction.savepoint_create()
            for name in ("desk", "lamp"):
                run(partial(place, name))
            place("undone")
            transaction.savepoint_rollback(savepoint)
        assert committed()[0] == ["desk", "lamp"]

    def test_local_setting_of_the_view_is_kept(self):
        def read():
            return execute("SELECT @tenant" if IS_MYSQL else "SELECT current_setting('app.tenant')")

        def work():
            execute("SET @tenant = 'a'" if IS_MYSQL else "SET LOCAL app.tenant = 'a'")
            assert [*run(read), *run(read), read()] == ["a"] * 3

        self.request(work)

    def test_attempts_replace_a_lost_connection(self):
        def work(name):
            attempts = []

            def lose_once():
                attempts.append(None)
                if len(attempts) == 1:
                    kill_connection()

            run(lambda: place(name), lose_once, attempts=2)
            Order.objects.create(name=f"{name} again")

        work("command")
        self.request(lambda: work("view"))
        kill_connection()
        run(place, attempts=2)
        expected = ["command", "command again", "lamp", "view", "view again"]
        assert committed() == (expected, ["command", "lamp", "view"])

    def test_work_after_the_deadline_does_not_commit(self):
        def outlast():
            expire(current := active_transaction())
            until_blocking(lambda: current.has_ended)
            place("late")

        for first in (place, int):
            with pytest.raises(TransactionAborted, match="deadline"):
                run(first, outlast)
        with expire_after_begin(), pytest.raises(TransactionAborted, match="deadline"):
            run(place)
        run(place)
        assert committed() == LAMP

    def test_isolation_level_of_the_alias_applies(self):
        show = "SELECT @@tx_isolation" if IS_MYSQL else "SHOW transaction_isolation"
        if IS_MYSQL and not connection.mysql_is_mariadb:
            show = "SELECT @@transaction_isolation"
        level = "serializable" if IS_MYSQL else IsolationLevel.SERIALIZABLE
        connection.settings_dict["OPTIONS"]["isolation_level"] = level
        self.addCleanup(connection.settings_dict["OPTIONS"].pop, "isolation_level")

        def work():
            assert run(lambda: execute(show).lower()) == ["serializable"]
            if not IS_MYSQL:
                connection.connection.close()  # Django's pool would keep its level

        in_thread(work)

    def test_fencing_token_is_checked_on_the_same_branch(self):
        with connections["ledger"].cursor() as cursor:
            for statement in schema_statements(coordinator, participants=["ledger"]):
                cursor.execute(statement)
        with coordinator.blocking.lock("lamp") as lock:
            run(lambda: ledger.blocking.connection(lock=lock), place)
        assert committed() == LAMP
        with connections["ledger"].cursor() as cursor:
            cursor.execute("SELECT count(*) FROM syncpoint_fence")
            assert cursor.fetchone() == (1,)

    def test_saga_of_undone_atomic_aborts(self):
        coordinator.blocking.close()
        self.addCleanup(coordinator.blocking.open)
        sagas = Sagas(coordinator, run=False)
        self.addCleanup(coordinator._extensions.remove, sagas)
        self.addCleanup(coordinator.blocking.close)
        coordinator.blocking.open()

        def enqueue(step):
            with suppress(KeyError), transaction.atomic():
                sagas.blocking.enqueue("remind", service="undone")
                step()

        run(partial(enqueue, place))
        with pytest.raises(TransactionAborted, match="cannot undo the start of a saga"):
            run(partial(enqueue, fail))
        assert len(sagas.blocking.list(service="undone")) == 1

    def test_transactional_step_joins_in_its_worker_thread(self):
        coordinator.blocking.close()
        self.addCleanup(coordinator.blocking.open)
        sagas = Sagas(coordinator)
        used = []
        self.addCleanup(coordinator._extensions.remove, sagas)
        self.addCleanup(coordinator.blocking.close)

        @sagas.step(transactional=True, pivot=True, errors=(AssertionError,))
        def step(name: str) -> None:
            used.extend(connections.all())
            place(name)
            assert committed() == NOTHING

        @sagas.saga
        def order() -> None:
            step("lamp")

        coordinator.blocking.open()
        order()
        assert committed() == LAMP
        assert [each.connection for each in used] == [None, None]

    def test_alias_that_was_down_at_startup_cannot_autocommit(self):
        both = [participant(name="orders"), participant("ledger")]
        other = Coordinator("memory:down", cluster="shop", participants=both)
        connections["ledger"].ensure_connection()  # as if the database had just come back

        async def main():
            await other.open(tolerate_unreachable=True)
            try:
                await sync_to_async(other.transactional(place))()
            finally:
                await other.close()

        self.enterContext(patch.dict(connections.settings["ledger"], USER="missing"))
        with pytest.raises(ConfigurationError, match="'ledger' is not open"):
            async_to_sync(main)()
        assert names() == NOTHING

    def test_close_aborts(self):
        with pytest.raises(TransactionAborted, match="was closed"):
            run(place, lambda: connection.close())
        run(place)
        assert committed() == LAMP

    def test_other_thread_is_rejected(self):
        def work():
            context = copy_context()
            in_thread(lambda: context.run(place))

        with pytest.raises(TransactionError, match="another thread"):
            run(work)
        assert committed() == NOTHING

    def test_asynchronous_function_is_rejected_but_can_call_a_synchronous_one(self):
        @coordinator.transactional
        async def call(step):
            await step()

        async def main():
            async with coordinator:
                early = sync_to_async(lambda: transaction.on_commit(fail))
                for step in (Order.objects.acreate, early):
                    with pytest.raises(TransactionError, match="sync_to_async"):
                        await call(step)
                await sync_to_async(run)(place)

        coordinator.blocking.close()
        self.addCleanup(coordinator.blocking.open)
        async_to_sync(main)()
        assert committed() == LAMP

    def test_called_service_commits_with_its_caller(self):
        secret, steps = "s" * 32, []
        app = WSGITransactionMiddleware(
            lambda environ, start: WSGIHandler()(environ | {"work": steps.pop()}, start),
            coordinator=coordinator,
            secret=secret,
        )
        server = self.enterContext(make_server("127.0.0.1", 0, app))
        threads = self.enterContext(ThreadPoolExecutor(1))
        threads.submit(lambda: (server.serve_forever(0.01), connections.close_all()))
        self.addCleanup(server.shutdown)
        url = f"http://127.0.0.1:{server.server_port}"
        services = Services("services", url, secret=secret)
        caller = Coordinator(coordinator.log_url, cluster="shop", participants=[services])
        self.client.force_login(User.objects.create(username="ada"))
        cookie = self.client.cookies["sessionid"].OutputString([])

        def call(step):
            steps.append(step)
            with caller.blocking.transaction():
                client.get(url, headers={"Cookie": cookie}).raise_for_status()
                assert committed() == NOTHING

        transport = services.blocking.transport()
        with caller.blocking, httpx.Client(transport=transport) as client:
            with pytest.raises(httpx.HTTPStatusError, match="500"):
                call(lambda: transaction.on_commit(fail))
            call(place)
        assert committed() == LAMP


class OneAlias(TestCase):
    def test_alias_without_a_test_database_stays_closed(self):
        both = [participant(name="orders"), participant("ledger")]
        other = Coordinator("memory:one-alias", cluster="shop", participants=both)
        with patch.dict(connections.settings["ledger"], NAME="missing"), other.blocking:
            other.transactional(lambda: Order.objects.create())()
        assert Order.objects.count() == 1


class AtomicRequests(TransactionTestCase):
    databases = Common.databases
    middleware = (*settings.MIDDLEWARE, "tests.support.django_project.shop.middleware")

    def install(self):
        for database in connections.settings.values():
            self.enterContext(patch.dict(database, ATOMIC_REQUESTS=False))
        self.enterContext(self.settings(MIDDLEWARE=self.middleware))
        self.client.force_login(User.objects.create_superuser("ada"))

    def test_admin_commits_with_its_history_and_receivers(self):
        @coordinator.transactional
        def receiver(**_):
            Order.objects.create(name=str(Order.objects.count()))

        def read():
            return Order.objects.count(), LogEntry.objects.count(), names()[1]

        def submit(path, **form):
            before = in_thread(read)
            url = f"/admin/django_project/entry/{path}"
            assert self.client.get(url).status_code == 200
            with vote_no(ledger), pytest.raises(TransactionAborted, match="refused by the test"):
                self.client.post(url, form)
            assert in_thread(read) == before
            self.assertContains(self.client.post(url, form, follow=True), 'class="success"')
            return in_thread(read)

        self.install()
        for signal in (post_save, post_delete):
            signal.connect(receiver, Entry)
            self.addCleanup(signal.disconnect, receiver, Entry)
        assert submit("add/", name="lamp") == (1, 1, ["lamp"])
        key = Entry.objects.get().pk
        assert submit(f"{key}/change/", name="desk") == (2, 2, ["desk"])
        assert submit(f"{key}/delete/", post="yes") == (3, 3, [])
        key = Entry.objects.create(name="lamp").pk
        assert submit("", action="delete_selected", _selected_action=key, post="yes") == (5, 4, [])

    def test_caught_error_does_not_hide_the_loss_of_other_writes(self):
        def insert_twice(model):
            Order.objects.create(name="lamp")
            model.objects.create(name="desk")
            with suppress(IntegrityError):
                model.objects.create(name="desk")

        self.install()
        with pytest.raises(TransactionAborted, match="marked for rollback"):
            self.client.get("/", work=lambda: insert_twice(Entry))
        self.client.get("/", work=lambda: insert_twice(Order))  # as under ATOMIC_REQUESTS
        self.client.get("/", work=lambda: (insert_twice(Entry), transaction.set_rollback(True)))
        assert committed() == NOTHING

    def test_database_that_is_down_fails_only_the_views_that_use_it(self):
        def try_to_place():
            with suppress(DatabaseError):
                place()

        self.install()
        run(names)
        connections["ledger"].close()
        with patch.dict(connections.settings["ledger"], USER="missing"):
            with pytest.raises(DatabaseError, match="missing"):
                self.client.get("/", work=place)
            with pytest.raises(TransactionAborted, match="marked for rollback"):
                self.client.get("/", work=try_to_place)
            self.client.get("/", work=lambda: Order.objects.create(name="desk"))
        self.client.get("/", work=place)
        assert committed() == (["desk", "lamp"], ["lamp"])

    def test_asgi_request_can_query_while_a_branch_is_unfinished(self):
        seen = []

        def expire_after_failure(current):
            # The fault's own count includes sweeps, which may fail before the commit begins.
            until_blocking(lambda: any("ledger did not answer" in line for line in logs.output))
            expire(current)

        receivers = {
            post_save: lambda **_: threads.submit(expire_after_failure, active_transaction()),
            got_request_exception: lambda **_: seen.append(User.objects.count()),
        }
        self.install()
        self.async_client.cookies = self.client.cookies
        for signal, receiver in receivers.items():
            signal.connect(receiver)
            self.addCleanup(signal.disconnect, receiver)
        post = async_to_sync(self.async_client.post)
        error = pytest.raises(TransactionAborted, match="ledger")
        warnings = self.assertLogs("syncpoint", "WARNING")
        with warnings as logs, ThreadPoolExecutor(1) as threads, unreachable(ledger), error:
            post("/admin/django_project/entry/add/", {"name": "lamp"})
        assert (seen, committed()) == ([1], NOTHING)

    def test_no_vote_rolls_back_the_whole_view(self):
        self.install()
        with vote_no(ledger), pytest.raises(TransactionAborted, match="refused by the test"):
            self.client.get("/", work=place)
        response = self.client.get("/", work=lambda: (place(), transaction.set_rollback(True)))
        assert (response.status_code, committed()) == (200, NOTHING)
        self.client.get("/", work=place)
        assert committed() == LAMP

    def test_wrong_settings_are_rejected(self):
        wrong = {"has ATOMIC_REQUESTS": self.middleware, "last entry": self.middleware[::-1]}
        for text, middleware in wrong.items():
            with (
                self.settings(MIDDLEWARE=middleware),
                pytest.raises(ConfigurationError, match=text),
            ):
                WSGIHandler()


class ExplicitEnlistment(TransactionTestCase):
    """A participant with a URL, which is given Django's connection or that of its driver."""

    databases = Common.databases

    @contextmanager
    def open(self):
        """Yield a function like `run`. Its first step enlists in both ways."""
        plain = type(orders)("plain", orders._django.read_url())
        other = Coordinator("memory:", cluster="shop", participants=[plain])

        def call(*steps):
            with other.blocking.transaction():
                connection.ensure_connection()
                plain.blocking.enlist(connection.connection)
                plain.blocking.enlist(connection)
                for step in steps:
                    step()

        with other.blocking:
            yield call

    def test_savepoints_and_rollback_flag(self):
        def create():
            with suppress(KeyError), transaction.atomic():
                Order.objects.create(name="undone")
                fail()
            Order.objects.get_or_create(name="lamp")

        with self.open() as call:
            for block in (nullcontext, transaction.atomic):
                with block():
                    with pytest.raises(TransactionAborted, match="marked for rollback"):
                        call(create, lambda: transaction.set_rollback(True))
                    assert committed() == NOTHING
                    call(create)
                    assert committed() == (["lamp"], [])
                Order.objects.get().delete()

    def test_callbacks_follow_the_global_outcome(self):
        seen = []

        def work():
            Order.objects.get_or_create(name="lamp")
            transaction.on_commit(lambda: seen.append(committed()[0]))

        with self.open() as call:
            for block in (nullcontext, transaction.atomic):
                with block(), suppress(KeyError):
                    call(work, fail)
                assert seen == []
            call(work)
            for ending in (int, fail):
                with suppress(KeyError), transaction.atomic():
                    count = len(seen)
                    call(work)
                    assert len(seen) == count
                    ending()
        assert seen == [["lamp"]] * 3

    def test_query_before_enlist_is_rejected(self):
        with self.open() as call, transaction.atomic():
            Order.objects.create(name="early")
            with pytest.raises(TransactionError, match="before its first statement"):
                call(place)
        assert committed() == (["early"], [])


class SnapshotCases(TransactionTestCase):
    databases = Common.databases

    def test_snapshot_hides_later_commits_and_rejects_writes(self):
        outer, seen = connections["ledger"], []
        run(place)
        with coordinator.blocking.snapshot(orders, ledger):
            in_thread(lambda: place("later"))
            with pytest.raises((DatabaseError, TransactionError)), transaction.atomic("ledger"):
                Entry.objects.create(name="refused")
            for end in (transaction.commit, transaction.rollback):
                with pytest.raises(transaction.TransactionManagementError):
                    end()
            with pytest.raises(TransactionError):
                execute("COMMIT")
            connection.close()
            transaction.on_commit(lambda: seen.append(names()[0]))
            assert names() == LAMP and len(list(Entry.objects.iterator())) == 1
            with pytest.raises(TransactionError, match="snapshot of another thread"):
                in_thread(partial(copy_context().run, names))
        assert connections["ledger"] is outer and seen == [["lamp", "later"]]
        run(partial(place, "last"))

    def test_snapshot_fails_after_a_lost_connection(self):
        with coordinator.blocking.snapshot(orders):
            kill_connection()
            for _ in range(2):
                with pytest.raises((Error, TransactionError)):
                    Order.objects.count()
        assert names() == NOTHING


@pytest.mark.django_db(databases="__all__")
def test_db_fixture_keeps_the_work_uncommitted(django_capture_on_commit_callbacks):
    with django_capture_on_commit_callbacks() as callbacks:
        run(place, lambda: transaction.on_commit(fail))
    assert (names(), committed(), callbacks) == (LAMP, NOTHING, [fail])
