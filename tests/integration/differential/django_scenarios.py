"""Scenarios from Django's chapters on transactions, multiple databases and signals.

"alias" is a participant from `syncpoint.django`, and "enlist" calls `enlist()` first.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import copy_context
from functools import partial
from types import ModuleType

import psycopg
import pymysql
from django.db import connection, models, transaction
from django.db.backends.signals import connection_created
from django.db.models import F
from django.db.models.signals import post_delete, post_save
from django.http import HttpResponse
from django.test import Client, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path

from tests.integration.differential.comparison import (
    ABORTED,
    POSTGRESQL,
    REJECTED,
    Difference,
    Refused,
    Scenarios,
    differs,
)

SCENARIOS = Scenarios("alias", "enlist")
body, program = SCENARIOS.body, SCENARIOS.program
ABORTS = differs(Difference.ROLLBACK, outcomes=[ABORTED])


class Stock(models.Model):
    name = models.CharField(max_length=40, unique=True)
    quantity = models.IntegerField(default=7)

    class Meta:
        abstract = True


class Item(Stock):
    class Meta:
        app_label, db_table = "shop", "item"


class Archived(Stock):
    class Meta:
        app_label, db_table = "archive", "item"


class Part(models.Model):
    name = models.CharField(max_length=40, primary_key=True)
    item = models.ForeignKey(Item, models.CASCADE)

    class Meta:
        app_label, db_table = "shop", "part"


def take():
    return Item.objects.filter(name="bolt").update(quantity=F("quantity") - 1)


def quantities():
    return list(Item.objects.order_by("name").values_list("name", "quantity"))


def refuse(**_):
    raise Refused("no")


def on_commit(run, name, **options):
    transaction.on_commit(partial(run.note, name), **options)


def request(view):
    """Serve one request, under ATOMIC_REQUESTS."""
    urls = ModuleType("urls")
    urls.urlpatterns = [path("", lambda _: (view(), HttpResponse())[1])]
    with override_settings(ROOT_URLCONF=urls):
        Client().get("/")


@body()
def models_and_querysets(run):
    bolt = Item.objects.select_for_update().get(name="bolt")
    bolt.quantity -= 1
    bolt.save()
    bolt.part_set.create(name="head")
    Item.objects.bulk_create([Item(name="pin"), Item(name="Zoë 東京")])
    run.note("written")
    return Item.objects.filter(name="nut").delete(), quantities()


@body()
def unchanged_row_is_saved(run):
    Item.objects.get(name="bolt").save(force_update=True)
    return Item.objects.update(quantity=10)


@body()
def iterator_and_raw_cursor(run):
    names = [(take(), item.name) for item in Item.objects.order_by("id").iterator(chunk_size=1)]
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM item WHERE name = %s", ["nut"])
        return names, cursor.rowcount


@body()
def get_or_create(run):
    created = [Item.objects.get_or_create(name=name)[1] for name in ("pin", "pin", "nut")]
    with run.catching():
        Item.objects.get_or_create(name="nut", quantity=1)
    return created, Item.objects.update_or_create(name="nut", defaults={"quantity": 2})[1]


@body()
def transaction_state(run):
    take()
    return connection.in_atomic_block, transaction.get_autocommit(), transaction.get_rollback()


@body()
def isolation_level(run):
    before = quantities()
    run.main.query("UPDATE item SET quantity = 21 WHERE name = 'nut'")
    return before, quantities(), take()


@body(raises=True)
def exception_rolls_back(run):
    take()
    on_commit(run, "callback")
    refuse()


@body(raises=True)
def constraint_violation(run):
    take()
    Item.objects.create(name="nut")


@body(only=POSTGRESQL, raises=True, **differs(Difference.FAILED_COMMIT, outcomes=[ABORTED]))
def deferred_constraint_fails(run):
    on_commit(run, "callback")
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO sale VALUES (0), (0)")


@body()
def nested_atomic_is_savepoint(run):
    with transaction.atomic():
        take()
        with run.catching(), transaction.atomic():
            take()
            Item.objects.create(name="nut")
    run.note("left the block")
    return quantities()


@body()
def first_atomic_rolls_back_alone(run):
    with run.catching(), transaction.atomic():
        take()
        refuse()
    Item.objects.create(name="pin")


@body()
def low_level_savepoints(run):
    for end in (transaction.savepoint_rollback, transaction.savepoint_commit):
        savepoint = transaction.savepoint_create()
        take()
        end(savepoint)


@body()
def transaction_control_is_forbidden(run):
    for function in (transaction.commit, transaction.rollback):
        with run.catching():
            function()
        take()
    with run.catching(), transaction.atomic(durable=True):
        take()


@body(**ABORTS)
def rollback_flag(run):
    take()
    on_commit(run, "callback")
    transaction.set_rollback(True)


@body(**ABORTS)
def rollback_flag_without_query(run):
    transaction.set_rollback(True)


@body()
def rollback_flag_in_inner_block(run):
    take()
    with transaction.atomic():
        take()
        transaction.set_rollback(True)


@body()
def rollback_flag_is_cleared(run):
    take()
    savepoint = transaction.savepoint_create()
    with run.catching():
        Item.objects.create(name="nut")
    transaction.set_rollback(False)
    transaction.savepoint_rollback(savepoint)


@body(**ABORTS)
def vetoed_delete(run):
    run.listen(post_delete, refuse)
    with run.catching():
        Item.objects.get(name="bolt").delete()


@body(**ABORTS)
def block_without_savepoint_fails(run):
    with run.catching(), transaction.atomic(savepoint=False):
        take()
        refuse()


@body(raises=True)
def query_after_caught_error(run):
    with run.catching():
        Item.objects.create(name="nut")
    take()


@body()
def on_commit_order_and_savepoints(run):
    on_commit(run, "first")
    take()
    with transaction.atomic():
        on_commit(run, "second")
        with run.catching(), transaction.atomic():
            on_commit(run, "discarded")
            refuse()
    on_commit(run, "third")
    run.note("returning")


@body()
def on_commit_without_query(run):
    on_commit(run, "callback")
    run.note("returning")


@body()
def on_commit_callback_uses_database(run):
    def callback():
        run.note(connection.in_atomic_block, take())
        with transaction.atomic():
            on_commit(run, "inner")
            take()

    take()
    transaction.on_commit(callback)


@body()
def robust_callback_fails(run):
    take()
    transaction.on_commit(refuse, robust=True)
    on_commit(run, "next")


@body(
    raises=True, **differs(Difference.FAILED_CALLBACK, outcomes=["None"], events=["next [bolt=9]"])
)
def callback_fails(run):
    take()
    transaction.on_commit(refuse)
    on_commit(run, "next")


@body()
def signal_receiver_defers_work(run):
    run.listen(post_save, lambda instance, **_: on_commit(run, instance.name))
    Item.objects.create(name="pin")
    run.note("returning")


@body()
def instrumentation(run):
    def wrapper(execute, sql, *rest):
        run.note(sql.split()[0])
        return execute(sql, *rest)

    with connection.execute_wrapper(wrapper), CaptureQueriesContext(connection) as queries:
        take()
    return len(queries)


@body("alias", **differs(Difference.OTHER_THREAD, outcomes=["raised TransactionError"]))
def query_in_another_thread(run):
    def read():
        with closing(connection):
            return quantities()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, read).result()


@program()
def connection_created_receiver(run):
    variable = "@tenant" if run.is_mysql else "app.tenant"
    value = "@tenant" if run.is_mysql else "current_setting('app.tenant')"

    def execute(statement, using=connection):
        with using.cursor() as cursor:
            cursor.execute(statement)

    def receiver(connection, **_):
        if connection.alias == "default":
            execute(f"SET {variable} = 'acme'", connection)

    connection.close()
    run.listen(connection_created, receiver)
    run.call(lambda: execute(f"INSERT INTO item (name) VALUES ({value})"))


@program(raises=True)
def connection_is_ordinary_afterwards(run):
    for function in (take, refuse):
        run.call(lambda last=function: (take(), on_commit(run, "callback"), last()))
        run.note(take())
        with transaction.atomic():
            on_commit(run, "later")


@program("alias", raises=True)
def router_selects_second_database(run):
    def archive(name, last):
        Archived.objects.create(name=name)
        take()
        on_commit(run, name)
        return Archived.objects.count(), last()

    run.call(partial(archive, "pin", refuse))
    run.call(partial(archive, "rod", take))


@program(raises=True)
def atomic_request(run):
    def view(last):
        run.call(lambda: (take(), on_commit(run, last.__name__), last()))

    request(partial(view, refuse))
    request(partial(view, take))


@program("alias")
def atomic_request_has_read(run):
    def view():
        bolt = Item.objects.get(name="bolt")  # as @login_required reads the user
        bolt.quantity = 3
        run.call(lambda: (bolt.save(), Item.objects.get_or_create(name="pin")[1]))
        take()

    request(view)


@program(raises=True)
def atomic_request_continues_after_failure(run):
    def view():
        run.call(lambda: (take(), Item.objects.create(name="nut")))
        Item.objects.create(name="pin")
        on_commit(run, "callback")

    request(view)


@program(**differs(Difference.OUTER_BLOCK, events=["caught Refused [bolt=9]"], stored="bolt=9"))
def atomic_request_fails_after_the_call(run):
    with run.catching():
        request(lambda: (run.call(take), Item.objects.create(name="pin"), refuse()))


@program(
    "alias", **differs(Difference.OUTER_BLOCK, events=["callback [bolt=9]", "returned [bolt=9]"])
)
def atomic_request_continues_after_callback(run):
    request(lambda: (run.call(lambda: (take(), on_commit(run, "callback"))), run.note("returned")))


@program("alias", **differs(Difference.OUTER_BLOCK, outcomes=[REJECTED], stored="pin=7"))
def atomic_request_has_written(run):
    request(lambda: (Item.objects.create(name="pin"), run.call(take)))


@program("alias")
def outer_savepoint_survives_the_call(run):
    with transaction.atomic():
        quantities()
        with run.catching(), transaction.atomic():
            on_commit(run, "discarded")
            run.call(quantities)
            take()
            refuse()
        on_commit(run, "callback")
        Item.objects.create(name="pin")


@program("alias", only=POSTGRESQL, raises=True)
def earlier_cursor_copies_and_streams(run):
    def load(name):
        with cursor.copy("COPY item (name) FROM STDIN") as copy:
            copy.write_row([name])

    with connection.cursor() as cursor:
        run.call(lambda: (load("pin"), refuse()))
        run.call(lambda: (list(cursor.stream("DELETE FROM item RETURNING id")), refuse()))
        run.call(partial(load, "rod"))


def insert_through_driver(name):
    with connection.connection.cursor() as cursor:
        cursor.execute("INSERT INTO item (name) VALUES (%s)", [name])


@program(raises=True)
def first_statement_is_on_the_drivers_connection(run):
    connection.ensure_connection()
    driver_connection = connection.connection
    run.call(lambda: (insert_through_driver("pin"), take(), refuse()))
    run.call(lambda: (insert_through_driver("rod"), run.note("inserted")))
    run.call(lambda: (connection.is_usable(), connection.connection is driver_connection))


@program("alias", only=POSTGRESQL, raises=True)
def drivers_cursor_streams_after_django_has_opened_one(run):
    def delete():
        with connection.connection.cursor() as earlier, connection.cursor():
            run.note(len(list(earlier.stream("DELETE FROM item RETURNING id"))))

    connection.ensure_connection()
    run.call(lambda: (delete(), refuse()))


@program("alias", raises=True)
def atomic_request_uses_the_drivers_connection(run):
    request(lambda: (quantities(), run.call(lambda: (insert_through_driver("pin"), refuse()))))


@program(raises=True)
def cursor_class_is_given_the_drivers_connection(run):
    def insert(name):
        cursor_class = pymysql.cursors.DictCursor if run.is_mysql else psycopg.ClientCursor
        with cursor_class(connection.connection) as cursor:
            cursor.execute("INSERT INTO item (name) VALUES (%s)", [name])

    connection.ensure_connection()
    run.call(lambda: (insert("pin"), refuse()))
    run.call(lambda: connection.connection is None)
    insert("nail")
    run.call(partial(insert, "rod"))
