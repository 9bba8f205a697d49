"""A program that starts a saga under each framework, with tracing and structured logging on.

It prints, for each framework, the names of the context variables that were set, and the error of a
second start with a variable of its own.
"""

from __future__ import annotations

import asyncio
import json
import socket
from contextvars import ContextVar, copy_context

import httpx
import sentry_sdk
import structlog
import uvicorn
from celery import Celery
from celery.contrib.testing.worker import start_worker
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from fastapi import FastAPI
from flask import Flask
from opentelemetry.sdk.trace import TracerProvider
from sentry_sdk.transport import Transport

from syncpoint import ConfigurationError, Coordinator, Sagas
from tests.support.waiting import PATIENCE, until

coordinator = Coordinator("memory:", cluster="shop")
sagas = Sagas(coordinator)
tracer = TracerProvider().get_tracer("shop")
customer = ContextVar("customer")
report = {}


class DiscardingTransport(Transport):
    def capture_envelope(self, envelope):
        pass


@sagas.step(harmless=True)
def pack() -> None:
    pass


@sagas.saga
def ship() -> None:
    with tracer.start_as_current_span("saga"), sentry_sdk.new_scope():
        structlog.contextvars.bind_contextvars(stage="packing")
        pack()


def start(framework):
    structlog.contextvars.bind_contextvars(request_id=7, tenant="acme")
    with tracer.start_as_current_span(framework), sentry_sdk.new_scope():
        ship()
        names = [variable.name for variable in copy_context()]
        token = customer.set("ada")
        try:
            ship()
        except ConfigurationError as error:
            report[framework] = {"variables": names, "error": str(error)}
        finally:
            customer.reset(token)


def view(request):
    start(request.GET["name"])
    return HttpResponse()


urlpatterns = [path("", view)]


async def request_through_uvicorn(app, name):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(app, log_level="error", lifespan="off"))
        serving = asyncio.create_task(server.serve([listener]))
        await until(lambda: server.started)
        async with httpx.AsyncClient(trust_env=False, timeout=PATIENCE) as client:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/?name={name}"
            response = await client.get(url)
        server.should_exit = True
        await serving
    response.raise_for_status()


def request_through_wsgi(app, name):
    with httpx.Client(transport=httpx.WSGITransport(app)) as client:
        client.get(f"http://127.0.0.1/?name={name}").raise_for_status()


def run_fastapi():
    app = FastAPI()

    @app.middleware("http")
    async def forward(request, call_next):
        return await call_next(request)

    @app.get("/")
    async def endpoint():
        await asyncio.to_thread(start, "fastapi")

    asyncio.run(request_through_uvicorn(app, "fastapi"))


def run_django():
    asyncio.run(request_through_uvicorn(get_asgi_application(), "django-asgi"))
    request_through_wsgi(get_wsgi_application(), "django-wsgi")


def run_flask():
    app = Flask(__name__)

    @app.get("/")
    def endpoint():
        start("flask")
        return ""

    request_through_wsgi(app, "flask")


def run_celery():
    app = Celery(broker="memory://", backend="cache+memory://")
    app.conf.broker_transport_options = {"polling_interval": 0.05}
    task = app.task(start)
    with start_worker(app, perform_ping_check=False):
        task.delay("celery").get(PATIENCE, interval=0.05)


if __name__ == "__main__":
    middleware = ["django.middleware.locale.LocaleMiddleware"]
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware)
    sentry_sdk.init(dsn="", transport=DiscardingTransport, traces_sample_rate=1.0)
    with coordinator.blocking:
        for run in (run_fastapi, run_django, run_flask, run_celery):
            run()
    print(json.dumps(report))
