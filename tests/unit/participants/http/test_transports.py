"""The default transports refuse the requests of a fork of httpx, whose classes differ."""

from __future__ import annotations

from types import SimpleNamespace

import httpx
import pytest

from syncpoint import ConfigurationError
from syncpoint.http import Services

URL = "http://stock.invalid"
FIX = r"only with httpx.*httpx\.AsyncClient or httpx\.Client"


@pytest.fixture
def services():
    return Services("services", [URL], secret="0123456789abcdef")


@pytest.fixture
def foreign_request():
    return SimpleNamespace(**vars(httpx.Request("POST", URL)) | {"stream": object()})


async def test_transport_refuses_request_of_other_library(services, foreign_request):
    async with services.transport() as transport:
        with pytest.raises(ConfigurationError, match=FIX):
            await transport.handle_async_request(foreign_request)


def test_blocking_transport_refuses_request_of_other_library(services, foreign_request):
    with services.blocking.transport() as transport, pytest.raises(ConfigurationError, match=FIX):
        transport.handle_request(foreign_request)
