"""Two checkouts: in the request's transaction, and in a global one."""

from __future__ import annotations

from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

from tests.support.django_shop.models import Order
from tests.support.django_shop.sagas import coordinator, kafka, pay


def checkout(_):
    order = Order.objects.create()
    kafka.blocking.send("orders", "new", connection=connection)
    pay.with_id("pay-1").using(connection).enqueue(order.pk)
    return HttpResponse(str(order.pk))


@transaction.non_atomic_requests
@coordinator.transactional(idempotency_key=lambda request: "checkout", not_compared=["request"])
def checkout_once(request):
    order = Order.objects.create()
    pay.with_id("pay-once").enqueue(order.pk)
    return HttpResponse(str(order.pk))


urlpatterns = [path("checkout", checkout), path("checkout-once", checkout_once)]
