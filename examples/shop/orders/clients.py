"""Sessions of requests and aiohttp that carry a transaction, as httpx does in `orders.py`."""

from __future__ import annotations

import aiohttp
import requests

from syncpoint.http import Services


def create_requests_session(services: Services) -> requests.Session:
    session = requests.Session()
    for scheme in ("http://", "https://"):
        session.mount(scheme, services.blocking.requests_adapter(max_retries=3))
    return session


def create_aiohttp_session(services: Services) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(middlewares=[services.aiohttp_middleware()])
