"""A Django service under WSGI, with the patterns of Django's manual on transactions."""

from __future__ import annotations

import os
from contextlib import suppress

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import IntegrityError, models, transaction
from django.db.models import signals
from django.http import HttpResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

from syncpoint.django import participant
from syncpoint.http import WSGITransactionMiddleware
from tests.integration.services.differential.service import (
    SECRET,
    create_coordinator,
    record,
    serve_wsgi,
)

options = conninfo_to_dict(os.environ["DATABASE_URL"])
database = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": options.pop("dbname"),
    "OPTIONS": options,
    "ATOMIC_REQUESTS": True,
}
settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="k", DATABASES={"default": database}
)
django.setup()
coordinator = create_coordinator(participant("default", name="notes"))
urlpatterns = []


class Note(models.Model):
    text = models.TextField()

    class Meta:
        app_label = "service"


signals.post_save.connect(lambda **_: record("post_save"), weak=False)
signals.post_delete.connect(lambda **_: record("post_delete"), weak=False)


def endpoint(view):
    """Serve a view in autocommit mode, under `ATOMIC_REQUESTS`, and with `transactional`."""
    variants = {
        "plain": transaction.non_atomic_requests(lambda request: view(request)),
        "atomic": view,
        "decorated": coordinator.transactional(view),
    }
    for kind, function in variants.items():
        urlpatterns.append(path(f"{kind}/{view.__name__}", function))


@endpoint
def save(request):
    note = Note.objects.create(text="draft")
    note.text = "note"
    note.save()
    Note.objects.create(text="deleted").delete()
    return HttpResponse(Note.objects.get().text)


@endpoint
def savepoint(request):
    with transaction.atomic():
        Note.objects.create(text="note")
        with suppress(IntegrityError), transaction.atomic():
            Note.objects.create(text="discarded")
            Note.objects.create(text="note")
    return HttpResponse()


@endpoint
def rollback(request):
    with transaction.atomic():
        Note.objects.create(text="note")
        transaction.set_rollback(True)
    return HttpResponse()


@endpoint
def error_status(request):
    Note.objects.create(text="note")
    return HttpResponse(status=422)


@endpoint
def on_commit(request):
    Note.objects.create(text="note")
    transaction.on_commit(lambda: record(f"background sees {Note.objects.count()}"))
    return HttpResponse()


if __name__ == "__main__":
    app = get_wsgi_application()
    serve_wsgi(WSGITransactionMiddleware(app, coordinator=coordinator, secret=SECRET))
