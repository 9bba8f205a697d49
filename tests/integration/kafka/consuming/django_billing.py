"""A Django application without sagas, for `--app`. It includes its own `TestCase`."""

from __future__ import annotations

import os
import sys

from django.db import models
from django.test import TestCase

from syncpoint import Coordinator, Settings
from syncpoint.django import participant
from syncpoint.kafka import Kafka
from syncpoint.testing import deliver, rolled_back_blocking, sent_records_blocking
from tests.support.waiting import PATIENCE

WAITS_FOR_INPUT = 2


class Handled(models.Model):
    number = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "handled"


shop = participant(name="shop")
events = Kafka("events", os.environ["BILLING_SERVERS"], mode="outbox", outbox=shop)
coordinator = Coordinator(
    os.environ["BILLING_LOG"],
    cluster="shop",
    participants=[shop, events],
    settings=Settings(timeout=PATIENCE, drain_timeout=PATIENCE),
)


@events.consumer(os.environ["BILLING_TOPIC"], os.environ["BILLING_GROUP"], value_deserializer=int)
def bill(record):
    """Store the number, and send the next one to the same topic."""
    Handled.objects.create(number=record.value)
    events.blocking.send(record.topic, b"%d" % (record.value + 1))
    if record.value < 0:
        raise LookupError
    if record.value == WAITS_FOR_INPUT:
        print("waiting", flush=True)
        sys.stdin.readline()


class BillingTest(TestCase):
    def test_failed_and_rolled_back_deliveries_are_discarded(self):
        Handled.objects.create(number=5)
        deliver(coordinator, bill, b"6")
        self.assertRaises(LookupError, deliver, coordinator, bill, b"-1")  # noqa: PT027
        deliver(coordinator, bill, b"7")
        with rolled_back_blocking(coordinator):
            deliver(coordinator, bill, b"20")
            assert Handled.objects.filter(number=20).exists()
            assert sent_records_blocking(coordinator)[-1].json() == 21
        assert [record.json() for record in sent_records_blocking(coordinator)] == [7, 8]
        assert sorted(row.number for row in Handled.objects.all()) == [5, 6, 7]
