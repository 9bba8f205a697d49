"""The three-service shop stays consistent while its processes are killed: `make demo-services`."""

from __future__ import annotations

import asyncio

import httpx
import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.shop.environment import ServiceProcesses, ShopSnapshot, open_shop_environment
from tests.faults.shop.trial import Trial
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until


async def order_with_approval(programs: ServiceProcesses) -> None:
    """Place a large order that waits for approval, and approve it."""
    order = {"id": "large", "customer": "c1", "item": "i1", "price": 1000}
    url = programs.orders.replace("orders", "requests")
    async with httpx.AsyncClient(timeout=PATIENCE, trust_env=False) as http:
        assert (await http.get(f"{url}/large")).status_code == 404
        assert (await http.post(url, json=order)).status_code == 202
        pending = (await http.get(f"{url}/large")).json()
        assert pending["state"] == "RUNNING"
        for by, status in (("ada", 200), ("ada", 200), ("eve", 409)):
            approval = {"by": by, "granted": True}
            assert (await http.post(f"{url}/large/approval", json=approval)).status_code == status

        async def final_progress() -> dict[str, object] | None:
            progress = (await http.get(f"{url}/large")).json()
            return None if progress["state"] == "RUNNING" else progress

        assert (await until(final_progress))["result"] == "placed, approved by ada"


@pytest.mark.long
@pytest.mark.parametrize("kills", [3, long(6)])
def test_shop_stays_consistent_under_kills(
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer], kills: int
) -> None:
    servers = [server.start() for server in postgres_servers]
    with open_shop_environment(servers, modules=("approvals", "payments", "stock")) as town:
        trial = Trial(town, kills, seed=3, clients=4)
        asyncio.run(trial.run())
        result = trial.judge(0.0)
        assert result.wrong == []
        assert result.deaths.total() >= kills
        assert result.outcomes.committed

        asyncio.run(order_with_approval(town.programs))
        assert (
            ShopSnapshot(town).wrong({*result.outcomes.committed, "large"}, result.outcomes.aborted)
            == []
        )

        # The check must notice an order that is missing from one database.
        oldest = "(SELECT min(id) FROM reservation)"
        query(town.databases["stock"], f"DELETE FROM reservation WHERE id = {oldest} RETURNING id")
        wrong = ShopSnapshot(town).wrong(result.outcomes.committed, result.outcomes.aborted)
        assert [line.partition(":")[0] for line in wrong] == [
            "stock and orders differ",
            "pieces were made or lost",
        ]
