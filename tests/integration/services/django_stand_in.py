"""A Django project whose tests use `stand_in`. Run it as a module, with `SHOP_URL` set."""

from __future__ import annotations

import os
import sys

import django
import httpx
import pytest
from django.conf import settings
from django.http import HttpResponse
from django.test import TestCase, TransactionTestCase
from django.test.runner import DiscoverRunner
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

from syncpoint import Coordinator, TransactionAborted
from syncpoint.django import atomic_requests, participant
from syncpoint.http import Services
from syncpoint.testing import clean_log, rolled_back_blocking, stand_in
from tests.support.closed_port import CLOSED_ADDRESS

STOCK = f"http://{CLOSED_ADDRESS}"
URL = os.environ["SHOP_URL"]
database = {key.upper(): value for key, value in conninfo_to_dict(URL).items()}
database.update(ENGINE="django.db.backends.postgresql", NAME=database.pop("DBNAME"))
settings.configure(
    DATABASES={"default": database},
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    MIDDLEWARE=[f"{__name__}.middleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="tests",
)
django.setup()

from django.contrib.auth.models import Group  # noqa: E402 (it needs the settings)

services = Services("services", STOCK, secret="only for these tests", refusals=[409])
coordinator = Coordinator(URL, cluster="shop", participants=[participant("default"), services])
http = httpx.Client(transport=services.blocking.transport())
middleware = atomic_requests(coordinator)


def order(request):
    Group.objects.create(name="order")
    return HttpResponse(str(http.post(f"{STOCK}/reservations").status_code))


urlpatterns = [path("orders", order)]


class Cases:
    def setUp(self):
        self.enterContext(clean_log(coordinator))
        self.stock = self.enterContext(stand_in(coordinator))

    def assert_result(self, outcome, orders):
        assert [call.outcome for call in self.stock.calls] == [outcome]
        assert Group.objects.count() == orders

    def test_call_commits(self):
        self.stock.respond("POST", "/reservations", 201)
        self.assertContains(self.client.post("/orders"), "201")
        self.assert_result("committed", 1)

    def test_refusal_undoes_only_its_call(self):
        self.stock.respond("POST", "/reservations", 409)
        self.assertContains(self.client.post("/orders"), "409")
        self.assert_result("rolled back", 1)

    def test_undeclared_status_aborts(self):
        self.stock.respond("POST", "/reservations", 422)
        with pytest.raises(TransactionAborted):
            self.client.post("/orders")
        self.assert_result("rolled back", 0)

    def test_rolled_back(self):
        self.stock.respond("POST", "/reservations", 201)
        with rolled_back_blocking(coordinator):
            self.client.post("/orders")
            self.assert_result("prepared", 1)
        self.assert_result("rolled back", 0)


class RollingBack(Cases, TestCase):
    pass


class Committing(Cases, TransactionTestCase):
    pass


if __name__ == "__main__":
    sys.exit(DiscoverRunner(interactive=False).run_tests([__name__]))
