"""Run the receiver of the Django guide in a project with a database for each region.

Django's settings need a process of their own. The arguments are the URLs of the two databases.
"""

from __future__ import annotations

import sys
from contextlib import contextmanager, suppress
from functools import partial
from urllib.parse import urlsplit

import pytest
from django.db import connection, connections, models, transaction
from django.db.models.signals import post_delete, post_save

from syncpoint import ConfigurationError, Coordinator, TransactionError
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.connection_checks import assert_stored, reset_database
from tests.integration.kafka.record_senders import configure_django
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER, create_outbox_table
from tests.support.waiting import PATIENCE


class Regions:
    def __init__(self, url, eu_url):
        from syncpoint.django import participant

        class Order(models.Model):
            class Meta:
                app_label = "shop"
                db_table = "orders"

        self.url = url
        self.eu_url = eu_url
        self.model = Order
        databases = {alias: participant(alias, name=alias) for alias in ("default", "eu")}
        self.events = {
            alias: Kafka(f"events-{alias}", UNREACHABLE_BROKER, outbox=database)
            for alias, database in databases.items()
        }
        participants = [*databases.values(), *self.events.values()]
        self.coordinator = Coordinator("memory:", cluster="shop", participants=participants)

    def send(self, outbox, given):
        self.events[outbox].blocking.send("orders", outbox, connection=given)

    def create(self, alias):
        with transaction.atomic(), transaction.atomic(alias):
            return self.model.objects.using(alias).create()

    @contextmanager
    def receiving(self, send, signal=post_save):
        def receive(using, **_):
            send(using)

        signal.connect(receive, sender=self.model)
        yield
        signal.disconnect(receive, sender=self.model)

    def check(self, default, eu):
        assert_stored(self.url, *default)
        assert_stored(self.eu_url, *eu)


def default_connection_is_refused_for_other_row(shop):
    refused = partial(pytest.raises, TransactionError, match=r"row in 'eu'.*connections\[using\]")
    with shop.receiving(lambda _: shop.send("default", connection)):
        shop.create("default")
        with refused():
            shop.create("eu")
    order = shop.create("eu")
    deleting = shop.receiving(lambda _: shop.send("default", connection), post_delete)
    with deleting, refused(), transaction.atomic():
        order.delete()
    shop.check((["default"], 1), ([], 1))


def own_atomic_block_is_refused_for_other_row(shop):
    """The block would commit the record before the row's transaction has ended."""
    send = transaction.atomic(lambda _: shop.send("default", connection))
    with (
        shop.receiving(send),
        pytest.raises(TransactionError, match="row in 'eu'"),
        transaction.atomic("eu"),
    ):
        shop.model.objects.using("eu").create()
    shop.check(([], 0), ([], 0))


def default_outbox_is_refused_for_other_row(shop):
    with (
        shop.receiving(lambda using: shop.send("default", connections[using])),
        pytest.raises(ConfigurationError, match="no relay would publish"),
    ):
        shop.create("eu")
    shop.check(([], 0), ([], 0))


def each_database_has_its_outbox(shop):
    with shop.receiving(lambda using: shop.send(using, connections[using])):
        shop.create("default")
        shop.create("eu")
        with suppress(LookupError), transaction.atomic("eu"):
            shop.create("eu")
            raise LookupError
    shop.check((["default"], 1), (["eu"], 1))


def receiver_may_save_a_row_that_sends(shop):
    def receive(using):
        if using == "eu":
            shop.create("default")
        else:
            shop.send("default", connection)

    with shop.receiving(receive):
        shop.create("eu")
    shop.check((["default"], 1), ([], 1))


def receiver_may_send_after_the_commit(shop):
    send = transaction.atomic(lambda: shop.send("default", connection))
    with shop.receiving(lambda using: transaction.on_commit(send, using)):
        shop.create("eu")
        shop.model.objects.using("eu").create()  # the callback runs within the receiver
    shop.check((["default"] * 2, 0), ([], 2))


def global_transaction_covers_both_databases(shop):
    with (
        shop.receiving(lambda _: shop.send("default", connection)),
        shop.coordinator.blocking,
        shop.coordinator.blocking.transaction(timeout=PATIENCE),
    ):
        shop.create("eu")
    shop.check((["default"], 0), ([], 1))


def runner_database_replaces_that_of_url(shop):
    events = Kafka("events", UNREACHABLE_BROKER, outbox=PostgreSQL("shop", shop.url))
    send = partial(events.blocking.send, "orders", "test", connection=connections["eu"])
    with pytest.raises(ConfigurationError, match="no relay"), transaction.atomic("eu"):
        send()
    settings = connections["eu"].settings_dict
    settings["TEST"] = {**settings["TEST"], "NAME": settings["NAME"]}
    with transaction.atomic("eu"):
        send()
    shop.check(([], 0), (["test"], 0))


def main(url, eu_url):
    configure_django("client_side_binding", url, eu={"NAME": urlsplit(eu_url).path[1:]})
    shop = Regions(url, eu_url)
    for check in (
        default_connection_is_refused_for_other_row,
        own_atomic_block_is_refused_for_other_row,
        default_outbox_is_refused_for_other_row,
        each_database_has_its_outbox,
        receiver_may_save_a_row_that_sends,
        receiver_may_send_after_the_commit,
        global_transaction_covers_both_databases,
        runner_database_replaces_that_of_url,
    ):
        for each in (url, eu_url):
            create_outbox_table(reset_database(each))
        check(shop)


if __name__ == "__main__":
    main(*sys.argv[1:])
