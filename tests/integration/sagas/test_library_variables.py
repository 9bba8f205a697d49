"""A start is rejected for the application's context variables, and not for those of libraries."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.support.tools import ROOT

LIBRARY = """
from contextvars import ContextVar

depth = ContextVar("depth")
exported = ContextVar("exported")
_tenant = ContextVar("current_tenant")

class Tracer:
    def __init__(self):
        self.span = ContextVar("span")

def trace(tracer):
    for variable in (depth, tracer.span, ContextVar("temporary")):
        variable.set(object())

def select_tenant():
    _tenant.set("acme")
"""
SIBLING = """
from contextvars import ContextVar

region = ContextVar("region")
"""
APPLICATION = """
import functools
import json
from collections import defaultdict
from contextvars import Context, ContextVar

import common
import library
from library import exported
from syncpoint import ConfigurationError, Coordinator, Sagas

coordinator = Coordinator("memory:", cluster="shop")
sagas = Sagas(coordinator)
tracer = library.Tracer()
user = ContextVar("user")
by_name = {"locale": ContextVar("locale")}

class Request:
    current = ContextVar("request")

    def __init__(self):
        self.session = ContextVar("session")

request = Request()
like_libraries = [ContextVar(name) for name in ("current_context", "current_scope", "fastapi_user")]
shards = defaultdict(list, first=[ContextVar("shard")])

@functools.cache
def get_variable(name):
    return ContextVar(name)

class Middleware:
    def __init__(self):
        self.account = ContextVar("account")

tracer.middleware = Middleware()  # only a library's object refers to it, like `app.state`

def define_step():
    plan = ContextVar("plan")

    @sagas.step(harmless=True)
    def read_plan() -> None:
        plan.get(None)

    return plan

@sagas.saga
def bill() -> None:
    library.trace(tracer)
    read()

@sagas.step(harmless=True)
def read() -> None:
    library.depth.get()

def start(prepare):
    library.trace(tracer)
    prepare()
    try:
        bill()
    except ConfigurationError as error:
        return str(error).split("'")[1]

def main():
    own = [user, by_name["locale"], Request.current, request.session, define_step()]
    own += [common.region, exported, *like_libraries, *shards["first"], get_variable("cached")]
    own += [tracer.middleware.account, ContextVar("local")]
    cases = [lambda: None, library.select_tenant, *(lambda v=v: v.set(1) for v in own)]
    with coordinator.blocking:
        print(json.dumps([Context().run(start, prepare) for prepare in cases]))
"""


def run_python(*arguments, path=()):
    directories = [*map(str, path), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = {name: value for name, value in os.environ.items() if "SENTRY" not in name}
    environment["PYTHONPATH"] = os.pathsep.join(directories)
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def write_distribution(directory, packages, *, is_installed):
    for name, source in packages.items():
        (directory / name).mkdir(parents=True)
        (directory / name / "__init__.py").write_text(source)
    if is_installed:
        metadata = directory / f"{min(packages)}-1.0.dist-info"
        metadata.mkdir()
        (metadata / "RECORD").write_text("".join(f"{name}/__init__.py,,\n" for name in packages))


@pytest.mark.parametrize(
    ("libraries", "application", "is_installed"),
    [
        pytest.param("site-packages", "src", False, id="source"),
        pytest.param("site-packages", "site-packages", True, id="wheel"),
        pytest.param("task", "task", False, id="pip install --target"),
    ],
)
def test_only_the_variables_of_the_application_reject_a_start(
    tmp_path, libraries, application, is_installed
):
    write_distribution(tmp_path / libraries, {"library": LIBRARY}, is_installed=True)
    packages = {"shop": APPLICATION, "common": SIBLING}
    write_distribution(tmp_path / application, packages, is_installed=is_installed)

    path = [tmp_path / libraries, tmp_path / application]
    rejected = run_python("-c", "import shop; shop.main()", path=path)

    own = ["user", "locale", "request", "session", "plan", "region", "exported"]
    own += ["current_context", "current_scope", "fastapi_user", "shard", "cached"]
    own += ["account", "local"]
    assert rejected == [None, "current_tenant", *own]


def test_variables_of_frameworks_do_not_reject_a_start():
    report = run_python("-m", "tests.integration.sagas.framework_starts")

    assert report.keys() == {"fastapi", "django-asgi", "django-wsgi", "flask", "celery"}
    for framework in report.values():
        assert "undeclared context variable 'customer'" in framework["error"]
        assert {"current_context", "current_scope", "structlog_tenant"} < {*framework["variables"]}
    # Sentry's middleware sets variables that no list of names has.
    assert "sentry_asgi_middleware_applied" in report["fastapi"]["variables"]
    assert "sentry_wsgi_middleware_applied" in report["flask"]["variables"]


UNCONFIGURED_DJANGO = """
import asyncio
import threading

import django.db
from asgiref.sync import async_to_sync, sync_to_async
from syncpoint import Coordinator, Sagas

coordinator = Coordinator("memory:", cluster="shop")
sagas = Sagas(coordinator)

@sagas.saga
async def ship() -> int:
    return 1

async def main():
    has_ended = threading.Event()
    async with coordinator:
        waiting = asyncio.create_task(sync_to_async(has_ended.wait)())
        try:
            print(await asyncio.create_task(ship()))
        finally:
            has_ended.set()
            await waiting

async_to_sync(main)()
"""


def test_start_does_not_wait_for_a_busy_thread_if_django_is_only_imported(tmp_path):
    (tmp_path / "program.py").write_text(UNCONFIGURED_DJANGO)

    assert run_python(str(tmp_path / "program.py")) == 1
