"""Sagas and events around `atomic()` blocks, for Django's runner and for pytest-django."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from threading import Event
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.auth.models import User
from django.db import connections, transaction
from django.db.models.signals import post_delete, post_save
from django.test import TestCase, TransactionTestCase

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionAborted, TransactionError
from syncpoint.saga import django_connections
from syncpoint.testing import rolled_back_blocking
from tests.support.django_project.models import Order
from tests.support.django_project.shop import coordinator
from tests.support.waiting import PATIENCE

FIXES = r"atomic\(\).*connection.*transactional function.*atomic_requests\(\).*after the block"
TOMORROW = timedelta(days=1)

sagas = Sagas(coordinator, service="shop")
jobs = Coordinator("memory:jobs", cluster="jobs")
"""A coordinator that has none of Django's databases."""
job_sagas = Sagas(jobs, service="jobs")


@sagas.saga
def pay() -> None:
    pass


@sagas.saga
async def ship() -> None:
    pass


@sagas.remote("payments")
def refund() -> None: ...


@sagas.saga
async def inbox() -> None:
    await sagas.event("end")


@job_sagas.saga
def job() -> None:
    pass


@sagas.step(harmless=True)
def start_child(in_block: bool) -> None:
    with transaction.atomic() if in_block else nullcontext():
        pay.with_id(sagas.idempotency_key()).start()


@sagas.step(harmless=True, transactional=True)
def enqueue_child() -> None:
    with transaction.atomic():
        Order.objects.count()
        pay.enqueue()


@sagas.saga
def parent(in_block: bool) -> None:
    pay()
    enqueue_child()
    start_child(in_block)


def count(owner=sagas):
    return len(owner.blocking.list(limit=10_000))


def await_call(call):
    async def run():
        await call()

    return run


class Common:
    """The behavior that is the same with and without the blocks of a `TestCase`."""

    databases = frozenset({"default", "ledger"})

    def setUp(self):
        self.enterContext(coordinator.blocking)
        self.client.force_login(User.objects.create(username="ada"))
        saga_id = sagas.blocking.enqueue("inbox").id
        self.starts = [
            pay.start,
            pay.enqueue,
            pay.at(TOMORROW).start,
            refund.start,
            partial(sagas.blocking.enqueue, "pay"),
            partial(sagas.blocking.send, saga_id, "note"),
            partial(sagas.blocking.handle(saga_id).send, "note"),
        ]
        coroutines = [
            ship,
            ship.enqueue,
            partial(sagas.enqueue, "ship"),
            partial(sagas.send, saga_id, "note"),
            partial(sagas.handle(saga_id).send, "note"),
        ]
        self.coroutines = list(map(await_call, coroutines))

    def test_every_call_is_rejected_only_in_a_plain_block(self):
        for call in (pay, *self.starts):
            before = count()
            for alias in self.databases:
                with transaction.atomic(alias), pytest.raises(ConfigurationError, match=FIXES):
                    call()
            assert count() == before
            call()

    def test_block_is_found_across_threads(self):
        calls = [
            *self.coroutines,
            await_call(sync_to_async(pay.start)),
            await_call(sync_to_async(pay.start, thread_sensitive=False)),
        ]
        coordinator.blocking.close()  # a coordinator belongs to the loop that opens it
        for call in calls:

            @async_to_sync
            async def run(call=call):
                async with coordinator:
                    await call()

            with transaction.atomic(), pytest.raises(ConfigurationError, match=FIXES):
                run()
            run()

    def test_block_is_found_under_asyncio_run(self):
        async def main():
            async with coordinator:
                await ship()

        coordinator.blocking.close()
        with transaction.atomic(), pytest.raises(ConfigurationError, match=FIXES):
            asyncio.run(main())
        asyncio.run(main())

    def test_atomic_request_is_rejected(self):
        with pytest.raises(ConfigurationError, match=FIXES):
            self.client.get("/", work=pay.enqueue)

    def test_transactional_function_may_start_in_an_atomic_request(self):
        for start in self.starts:
            self.client.get(
                "/", work=coordinator.transactional(transaction.atomic(lambda s=start: s()))
            )

    def test_transactional_function_cannot_start_before_the_writes_of_a_block(self):
        before = count()
        for index, start in enumerate(self.starts):
            with transaction.atomic():
                Order.objects.create(name=f"uncommitted {index}")
                with pytest.raises(TransactionError, match="into the transactional function"):
                    coordinator.transactional(lambda s=start: s())()
        assert count() == before

    def test_view_may_start_under_the_middleware(self):
        for database in connections.settings.values():
            self.enterContext(patch.dict(database, ATOMIC_REQUESTS=False))
        middleware = (*settings.MIDDLEWARE, "tests.support.django_project.shop.middleware")
        before = count()
        with self.settings(MIDDLEWARE=middleware):
            self.client.get("/", work=pay.enqueue)
        assert count() == before + 1

    def test_suspended_transaction_is_no_plain_block(self):
        before = count()
        with rolled_back_blocking(coordinator):
            pay.enqueue()
            coordinator.transactional(propagation="not_supported")(lambda: pay.enqueue())()
        assert count() == before + 1

    def test_rolled_back_savepoint_aborts(self):
        for start in self.starts:
            aborts = pytest.raises(TransactionAborted, match="cannot undo")
            block = coordinator.blocking.transaction()
            with aborts, block, suppress(KeyError), transaction.atomic():
                start()
                raise KeyError

    def test_block_of_another_database_aborts_only_if_it_is_rolled_back(self):
        with jobs.blocking:
            before = count(job_sagas)
            with jobs.blocking.transaction(), transaction.atomic():
                job.enqueue()
            with transaction.atomic(), jobs.blocking.transaction():
                job.enqueue()
            aborts = pytest.raises(TransactionAborted, match="cannot undo saga job")
            with aborts, jobs.blocking.transaction(), transaction.atomic():
                job.enqueue()
                transaction.set_rollback(True)
            assert count(job_sagas) == before + 2


class InTestCase(Common, TestCase):
    def test_captured_callback_may_start(self):
        before = count()
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            transaction.on_commit(pay.enqueue)
        assert count() == before + 1


class Committing(Common, TransactionTestCase):
    def test_start_under_requires_new_leaves_the_suspended_transaction_alone(self):
        @coordinator.transactional(propagation="requires_new")
        def start():
            pay.enqueue()

        @coordinator.transactional
        def place(first):
            first()
            start()
            User.objects.create(username="after")
            raise KeyError

        for first in (bool, User.objects.count, partial(User.objects.create, username="before")):
            before = count()
            with pytest.raises(KeyError):
                place(first)
            assert count() == before + 1
            assert User.objects.count() == 1

    def test_callback_may_start_while_another_alias_is_in_a_block(self):
        before = count()
        for alias in self.databases:
            register = partial(transaction.on_commit, pay.enqueue, alias)
            self.client.get("/", work=register)
            self.client.get("/", work=coordinator.transactional(lambda call=register: call()))
        assert count() == before + 4

    def test_receiver_in_a_block_of_django_needs_a_callback(self):
        def receive(**_):
            react()

        for signal in (post_save, post_delete):
            signal.connect(receive, Order)
            self.addCleanup(signal.disconnect, receive, Order)
        before = count()
        react = pay.enqueue
        order = Order.objects.create(name="saved")  # `save()` sends its signal outside any block
        writes = [order.delete, partial(Order.objects.get_or_create, name="created")]
        for write in writes:
            with pytest.raises(ConfigurationError, match=FIXES):
                write()
        assert count() == before + 1

        react = partial(transaction.on_commit, pay.enqueue)
        for write in writes:
            write()
        assert count() == before + 3

    def test_callback_cannot_start_in_a_block_of_its_own(self):
        errors = []

        def callback():
            with transaction.atomic(), pytest.raises(ConfigurationError, match=FIXES) as raised:
                pay.enqueue()
            errors.append(raised.value)

        def register():
            transaction.on_commit(callback)

        self.client.get("/", work=register)
        self.client.get("/", work=coordinator.transactional(register))
        assert len(errors) == 2

    def test_step_is_rejected_only_in_a_plain_block(self):
        parent(False)
        with pytest.raises(TransactionError, match=f"parked.*{FIXES}"):
            parent(True)

    def test_task_may_start_after_async_to_sync_has_returned(self):
        async def main():
            has_returned = asyncio.Event()

            async def start_later():
                await has_returned.wait()
                await ship()

            async def spawn():
                return [asyncio.create_task(start_later())]

            async with coordinator:
                (task,) = await sync_to_async(transaction.atomic(async_to_sync(spawn)))()
                has_returned.set()
                await task
            await sync_to_async(connections.close_all)()

        coordinator.blocking.close()
        asyncio.run(main())

    def test_thread_that_waits_for_the_start_is_reported(self):
        has_failed = Event()

        async def main():
            async with coordinator:
                waiting = asyncio.create_task(sync_to_async(has_failed.wait)(PATIENCE))
                with pytest.raises(ConfigurationError, match="thread_sensitive=False"):
                    await asyncio.create_task(ship())
                has_failed.set()
                await waiting

        coordinator.blocking.close()
        with patch.object(django_connections, "BUSY_THREAD_TIMEOUT", 0.01):
            async_to_sync(main)()


@pytest.mark.django_db(databases="__all__")
def test_db_fixture_is_no_plain_block():
    with coordinator.blocking:
        pay()
