"""The project's tests, for Django's runner and for pytest-django.

All use the same saga ids and the same idempotency key, so each fails after one that has leaked.
"""

from __future__ import annotations

import os
from urllib.request import urlopen

import pytest
from django.db import connection
from django.test import LiveServerTestCase, SimpleTestCase, TestCase, TransactionTestCase

from syncpoint import Coordinator, Sagas, SagaState, TransactionError
from syncpoint.saga.worker.extension import list_sagas_to_run
from syncpoint.testing import (
    clean_log,
    enqueued_sagas_blocking,
    mock_step,
    run_sagas_blocking,
    sent_records_blocking,
)
from tests.support.django_shop.models import Order
from tests.support.django_shop.sagas import Declined, charge, charged, coordinator, pay, sagas
from tests.support.waiting import PATIENCE


def check_nothing_runs():
    assert not list_sagas_to_run(coordinator)
    assert not charged


def check_checkouts(get):
    charged.clear()
    assert sagas.blocking.list() == []
    get("/checkout-once")
    get("/checkout")
    [saga] = enqueued_sagas_blocking(coordinator)
    order = Order.objects.latest("pk").pk
    assert (saga.id, saga.name, saga.arguments) == ("pay-1", "pay", {"order": order})
    assert len(sent_records_blocking(coordinator)) == 1
    assert [saga.id for saga in sagas.blocking.list()] == ["pay-once"]
    check_nothing_runs()


def check_enqueue_without_database():
    charged.clear()
    assert sagas.blocking.list() == []
    pay.with_id("pay-1").enqueue(1)
    check_nothing_runs()


class WithoutDatabase(SimpleTestCase):
    def test_saga_goes_to_an_empty_log(self):
        check_enqueue_without_database()

    def test_coordinator_without_participants_shares_the_log(self):
        other = Coordinator(os.environ["LOG_URL"], cluster="shop")
        with other.blocking:
            Sagas(other, service="shop", run=False).blocking.enqueue("pay", {"order": 1}, id="own")
        assert [saga.id for saga in sagas.blocking.list()] == ["own"]


class Uncommitted(TestCase):
    def test_checkouts_run_no_step(self):
        check_checkouts(self.client.get)

    def test_run_sagas_is_refused(self):
        check_checkouts(self.client.get)
        with pytest.raises(TransactionError, match="TransactionTestCase"):
            run_sagas_blocking(coordinator)


class Committing(TransactionTestCase):
    def test_checkouts_run_no_step(self):
        check_checkouts(self.client.get)

    def test_declined_payment_is_compensated(self):
        charged.clear()
        self.client.get("/checkout")
        self.client.get("/checkout-once")
        with mock_step(charge, side_effect=Declined()):
            run_sagas_blocking(coordinator)
        assert [order.status for order in Order.objects.all()] == ["cancelled"] * 2
        assert sagas.blocking.handle("pay-1").status() is SagaState.COMPENSATED
        assert enqueued_sagas_blocking(coordinator, connection=connection) == []
        check_nothing_runs()

    def test_saga_runs_when_the_test_waits_for_it(self):
        charged.clear()
        order = int(self.client.get("/checkout").content)
        sagas.blocking.handle("pay-1").result()
        assert charged == [order]

    def test_clean_log_has_a_log_of_its_own(self):
        charged.clear()
        self.client.get("/checkout-once")
        with clean_log(coordinator):
            assert "pay-once" not in [saga.id for saga in sagas.blocking.list(include_ended=True)]
            assert bool(list_sagas_to_run(coordinator)) == (os.environ["FORM"] != "app")
            pay(0)
            assert charged == [0]
        assert "pay-once" in [saga.id for saga in sagas.blocking.list()]
        assert not list_sagas_to_run(coordinator)


class LiveServer(LiveServerTestCase):
    def test_checkouts_run_no_step(self):
        check_checkouts(lambda path: urlopen(self.live_server_url + path, timeout=PATIENCE).close())


@pytest.mark.parametrize("repeat", [1, 2])
def test_function_without_database(repeat):
    check_enqueue_without_database()


@pytest.mark.parametrize("fixture", ["db", "transactional_db"] * 2)
def test_function_with_database(request, client, fixture):
    request.getfixturevalue(fixture)
    check_checkouts(client.get)
