"""The project's coordinator and its payment saga."""

from __future__ import annotations

import os

from django.conf import settings

from syncpoint import Coordinator, Sagas
from syncpoint import django as app
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.support.django_shop.models import Order

if os.environ["FORM"] == "app":
    coordinator = app.coordinator
    kafka = app.kafka
    sagas = app.sagas
else:
    database = app.participant(name="shop")
    kafka = Kafka("events", settings.BROKERS, outbox=database)
    others = [PostgreSQL("other", url) for url in os.environ.get("OTHER_URL", "").split()]
    participants = [database, kafka, *others]
    coordinator = Coordinator(os.environ["LOG_URL"], cluster="shop", participants=participants)
    sagas = Sagas(coordinator, service="shop")

charged: list[int] = []


class Declined(Exception):
    pass


@sagas.step(transactional=True)
def reserve(order: int) -> None:
    Order.objects.filter(pk=order).update(status="reserved")


@reserve.compensation
def release(_: None, order: int) -> None:
    Order.objects.filter(pk=order).update(status="cancelled")


@sagas.step(pivot=True, errors=[Declined])
def charge(order: int) -> None:
    charged.append(order)


@sagas.saga
def pay(order: int) -> None:
    reserve(order)
    charge(order)
