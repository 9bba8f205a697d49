"""Ordinary Django code whose work a lock, a transaction or a saga would not protect."""

from __future__ import annotations

import sys

import pytest

from tests.support.django_app_project import AppProject, describe_database
from tests.support.servers.postgres import gids, new_database, query
from tests.support.waiting import until_blocking

MODELS = """
    from django.db import models

    class Note(models.Model):
        text = models.TextField()
"""
START = """
    import logging
    from contextlib import ExitStack, suppress

    import pytest
    from django.db import transaction
    from syncpoint import TransactionAborted, TransactionError
    from syncpoint.django import coordinator, sagas

    from orders.models import Note

    for alias in ("default", "audit"):
        call_command("migrate", run_syncdb=True, database=alias, skip_checks=True)

    def write(text, using="default"):
        Note.objects.using(using).create(text=text)

    class NoteHandler(logging.Handler):
        def emit(self, record):
            write(record.getMessage(), record.name)

    logging.getLogger("default").addHandler(NoteHandler())
    logging.getLogger("audit").addHandler(NoteHandler())
"""


@pytest.fixture
def urls(postgres_server):
    return {alias: new_database(postgres_server) for alias in ("default", "audit")}


@pytest.fixture
def project(urls, tmp_path):
    project = AppProject(tmp_path, urls["default"])
    project.configure(f"DATABASES['audit'] = {describe_database(urls['audit'])}")
    project.configure("INSTALLED_APPS = ['orders']")
    project.install()
    project.append("orders/models.py", MODELS)
    return project


def execute(project: AppProject, program: str) -> None:
    """Run a program, which has the indentation of a test's body, after `START`."""
    project.execute(START.replace("\n", "\n    ") + program)


def list_notes(url: str) -> list[str]:
    return [text for (text,) in query(url, "SELECT text FROM orders_note ORDER BY id")]


def test_lock_cannot_end_before_the_commit_of_its_writes(project, urls):
    program = """
        lock = coordinator.blocking.lock
        fixes = r"'stock'.*before.*atomic.*around the block.*transactional"
        with pytest.raises(TransactionError, match=fixes), transaction.atomic():
            with lock("stock"), transaction.atomic():
                write("unprotected")

        with lock("stock"), transaction.atomic():
            write("block in lock")
        with transaction.atomic():
            with lock("stock"), coordinator.blocking.transaction():
                write("global transaction")
            write("before lock")
            with lock("stock"):
                Note.objects.count()
                logging.getLogger("default").warning("logged")
        with transaction.atomic():
            stack = ExitStack()
            stack.enter_context(lock("stock"))
            transaction.on_commit(stack.close)
            write("released after commit")
    """
    execute(project, program)
    assert list_notes(urls["default"]) == [
        *("block in lock", "global transaction", "before lock", "logged", "released after commit")
    ]


def test_lock_in_atomic_block_may_use_database_cache(project):
    cache = {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}
    project.configure(f"CACHES = {{'default': {cache}}}")
    program = """
        from django.core.cache import cache

        call_command("createcachetable")
        cache.set("price", 1, timeout=-1)
        with transaction.atomic(), coordinator.blocking.lock("price"):
            assert cache.get("price") is None  # deletes the expired row
    """
    execute(project, program)


def test_write_to_forgotten_alias_aborts_transaction(project, urls):
    program = """
        @coordinator.transactional(propagation="not_supported")
        def write_outside():
            write("outside", "audit")

        with pytest.raises(TransactionAborted), coordinator.blocking.transaction():
            write("aborted")
            Note.objects.using("audit").count()
            logging.getLogger("audit").warning("logged")
            write_outside()
            with pytest.raises(TransactionError, match="'databases'.*'audit'.*joins"):
                write("forgotten", "audit")
        write("afterwards", "audit")
    """
    execute(project, program)
    project.configure("SYNCPOINT['databases'] = []")
    program = """
        with suppress(ValueError), coordinator.blocking.transaction():
            write("left out", "audit")
            raise ValueError
    """
    execute(project, program)
    assert list_notes(urls["default"]) == []
    assert list_notes(urls["audit"]) == ["logged", "outside", "afterwards", "left out"]


def test_saga_function_cannot_use_orm_or_clock(project, urls):
    project.configure("SYNCPOINT['sagas'] = {'run': True}")
    program = """
        from django.utils import timezone

        @sagas.saga
        def careless() -> None:
            with suppress(Exception):
                write("lost")

        @sagas.saga
        def talkative() -> None:
            logging.getLogger("default").warning("logged")

        with pytest.raises(TransactionError, match=r"careless.* called django.*@sagas.step"):
            careless()
        with pytest.raises(TransactionError, match="log handler.*log in a step"):
            talkative()

        with pytest.raises(TransactionError, match=r"timezone.now.*sagas.now\\(\\)"):
            @sagas.saga
            def late() -> bool:
                return timezone.now().hour > 22
    """
    execute(project, program)
    assert list_notes(urls["default"]) == []


def test_worker_without_sagas_finishes_interrupted_commit(project, urls):
    project.configure("SYNCPOINT['databases'] = ['audit']")
    program = """
        import asyncio

        from syncpoint.django import databases
        from syncpoint.testing import crash_at

        async def crash():
            await coordinator.open()
            async with crash_at(coordinator, "decide:after"), coordinator.transaction():
                for alias, database in databases.items():
                    conn = await database.connection()
                    await conn.execute("INSERT INTO orders_note (text) VALUES (%s)", (alias,))

        asyncio.run(crash())
    """
    execute(project, program)
    assert gids(urls["audit"])
    command = ("manage.py", "syncpoint", "worker", "--skip-checks")
    with project.running(sys.executable, *command) as worker:
        until_blocking(lambda: worker.poll() is not None or list_notes(urls["audit"]))
    assert (list_notes(urls["default"]), list_notes(urls["audit"])) == (["default"], ["audit"])


@pytest.mark.long
def test_connection_of_wrong_alias_is_rejected_with_fix(project):
    project.configure("SYNCPOINT |= {'databases': ['audit'], 'kafka': os.environ['KAFKA_SERVERS']}")
    program = """
        from django.db import connections
        from syncpoint.django import kafka

        with pytest.raises(TransactionError, match="leads elsewhere.*transactional function"):
            with transaction.atomic("audit"):
                kafka.blocking.send("notes", "text", connection=connections["audit"])
    """
    execute(project, program)


def test_import_before_setup_is_rejected_with_fix(tmp_path):
    project = AppProject(tmp_path)
    project.install()
    output = project.run(sys.executable, "-c", "from syncpoint.django import coordinator", code=1)
    assert "below the call of get_wsgi_application()" in output
