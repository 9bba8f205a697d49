"""A retry reads the uploads of its request again, in each web framework."""

from __future__ import annotations

import subprocess
import sys
from io import BytesIO

import flask
import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from syncpoint import Coordinator, TransactionAborted

DJANGO_PROGRAM = """
import django
from django.conf import settings

settings.configure(REST_FRAMEWORK={"UNAUTHENTICATED_USER": None})
django.setup()

from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import RequestFactory
from rest_framework.parsers import MultiPartParser
from rest_framework.request import Request

from syncpoint import Coordinator, TransactionAborted

shop = Coordinator("memory:", cluster="shop")


def post():
    files = [SimpleUploadedFile(name, name.encode()) for name in ("one", "two")]
    return RequestFactory().post("/", {"pages": files})


def read_twice(argument, find_files):
    read = []

    @shop.transactional(attempts=2)
    def store(argument):
        read.append([each.read() for each in find_files(argument)])
        if len(read) == 1:
            raise TransactionAborted("deadlock", retryable=True)

    store(argument)
    print(read)


read_twice(post(), lambda request: request.FILES.getlist("pages"))
read_twice(Request(post(), [MultiPartParser()]), lambda request: request.data.getlist("pages"))
read_twice(post().FILES.getlist("pages"), lambda files: files)
"""


@pytest.fixture
def shop():
    coordinator = Coordinator("memory:", cluster="shop")
    yield coordinator
    coordinator.blocking.close()


def abort_first_attempt(read):
    if len(read) == 1:
        raise TransactionAborted("deadlock", retryable=True)


def test_retry_reads_uploads_of_django_again():
    command = [sys.executable, "-c", DJANGO_PROGRAM]  # its settings would stay in this process
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    assert output.splitlines() == 3 * [str(2 * [[b"one", b"two"]])]


@pytest.mark.parametrize("skipped", [b"", b"header,"])
def test_retry_reads_uploads_of_flask_again(shop, skipped):
    app = flask.Flask(__name__)
    read = []

    @app.before_request
    def read_header():
        if skipped:
            flask.request.files["page"].read(len(skipped))

    @app.post("/")
    @shop.transactional(attempts=2)
    def store():
        read.append(flask.request.files["page"].read())
        abort_first_attempt(read)
        return ""

    response = app.test_client().post("/", data={"page": (BytesIO(skipped + b"content"), "page")})
    assert response.status_code == 200
    assert read == 2 * [b"content"]


async def test_retry_reads_form_of_starlette_again(shop):
    read = []

    @shop.transactional(attempts=2)
    async def store(request):
        read.append(await (await request.form())["page"].read())
        abort_first_attempt(read)

    async def endpoint(request):
        await store(request)
        await request.close()
        return Response()

    transport = httpx.ASGITransport(Starlette(routes=[Route("/", endpoint, methods=["POST"])]))
    async with shop, httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        await client.post("/", data={"title": "text"}, files={"page": b"content"})
    assert read == 2 * [b"content"]
