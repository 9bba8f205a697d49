"""A service of 0.9.0 is called by one of the present code, and calls another."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from syncpoint import Overloaded, TransactionAborted
from tests.released.versions import command, environment
from tests.support.participants.http.services import SECRET, Payments, Shop, serving

FORWARDER = """
import sys, threading
from wsgiref.simple_server import make_server
import httpx
from syncpoint import Coordinator, Settings
from syncpoint.http import Services, WSGITransactionMiddleware

log, url, secret = sys.argv[1:]
services = Services("services", url, secret=secret)
settings = Settings(max_timeout=30)
coordinator = Coordinator(log, cluster="shop", participants=[services], settings=settings)
client = httpx.Client(transport=services.blocking.transport(), timeout=None)

@coordinator.transactional(propagation="mandatory")
def forward(environ, start_response):
    response = client.post(f"{url}/give?{environ['QUERY_STRING']}")
    if response.status_code != 409:
        response.raise_for_status()
    status = 409 if "refuse" in environ["QUERY_STRING"] else response.status_code
    start_response(f"{status} Done", [])
    return [b""]

app = WSGITransactionMiddleware(forward, coordinator=coordinator, secret=secret)
with coordinator.blocking, make_server("127.0.0.1", 0, app) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    sys.stdin.read()
"""


async def reject():
    raise Overloaded("no slot is free")


async def test_transaction_passes_through_a_service_of_0_9_0(
    v0_9_0, tmp_path, database, second_database
):
    log = f"sqlite:///{tmp_path}/log.db"
    secrets = [SECRET, "the secret after the rotation"]
    payments = Payments(log, second_database, secret=secrets)
    async with payments.coordinator, serving(payments.app) as url:
        with await asyncio.to_thread(
            subprocess.Popen,
            command("-c", FORWARDER, log, url, SECRET),
            cwd=tmp_path,
            env=environment(v0_9_0),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as old:
            old_url = (await asyncio.to_thread(old.stdout.readline)).strip()
            shop = Shop(log, (database, second_database), payments, old_url, secrets)
            async with shop.coordinator, shop.client, shop.coordinator.transaction():
                await shop.take()
                await shop.call()
                await shop.call(who="nobody")  # a later call's header has a field that 0.9.0 lacks
            assert shop.balances() == (70, 130)

            shop = Shop(log, (database, second_database), payments, old_url, refusals=[409])
            async with shop.coordinator, shop.client, shop.coordinator.transaction():
                assert (await shop.call(1, status=409)).status_code == 409
                assert (await shop.call(2, refuse=True)).status_code == 409
                await shop.take()
                await shop.call()
            assert await shop.settled() == (40, 160)

            # Without a declaration, the same refusal aborts in both releases.
            shop = Shop(log, (database, second_database), payments, old_url)
            with pytest.raises(TransactionAborted, match="answered 409 after it had begun"):
                async with shop.coordinator, shop.client, shop.coordinator.transaction():
                    await shop.call(status=409)

            # The service of 0.9.0 reads the votes of an overloaded one as a retryable refusal.
            payments.before = reject
            shop = Shop(log, (database, second_database), payments, old_url, secrets)
            with pytest.raises(TransactionAborted, match="no slot is free") as caught:
                async with shop.coordinator, shop.client, shop.coordinator.transaction():
                    await shop.call()
            assert caught.value.retryable
