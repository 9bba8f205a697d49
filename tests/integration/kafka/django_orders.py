"""Run requests of an `OrderService` on Django, whose settings need a process of their own.

The arguments are the database's URL, "ordered" or "unordered", and "race", "atomic" or "savepoint".
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

import django
from django.conf import settings
from django.db import connection, models, transaction
from psycopg.conninfo import conninfo_to_dict

from syncpoint.django import participant
from tests.integration.kafka.order_service import OrderService
from tests.support.waiting import PATIENCE


def main(url, option, program):
    database = {key.upper(): value for key, value in conninfo_to_dict(url).items()}
    database |= {"ENGINE": "django.db.backends.postgresql", "NAME": database.pop("DBNAME")}
    settings.configure(DATABASES={"default": database})
    django.setup()
    shop = OrderService(participant(name="shop"), ordered=option == "ordered")

    class Order(models.Model):
        status = models.TextField()

        class Meta:
            app_label = "shop"
            db_table = "orders"

    def send_then_save(shop, status):
        order = Order.objects.get(id=1)
        order.status = status
        shop.send_blocking(status)
        shop.pause_blocking()
        order.save()

    @shop.coordinator.transactional(timeout=PATIENCE)
    def roll_back_savepoint():
        shop.send_blocking("kept")
        with suppress(LookupError), transaction.atomic():
            shop.send_blocking("discarded")
            raise LookupError

    @transaction.atomic
    def send_in_atomic(status):
        shop.events.blocking.send("orders", status, key="1", connection=connection)
        shop.pause_blocking()
        Order(id=1, status=status).save()

    async def request(shop, status):
        await asyncio.to_thread(send_in_atomic, status)

    if program == "atomic":
        asyncio.run(shop.race(request))
    elif program == "race":
        asyncio.run(shop.race(send_then_save))
    else:
        roll_back_savepoint()


if __name__ == "__main__":
    main(*sys.argv[1:])
