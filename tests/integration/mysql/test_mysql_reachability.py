"""The probe by which a worker finds out that it cannot connect to MySQL."""

from __future__ import annotations

from urllib.parse import urlsplit

from syncpoint import Coordinator
from syncpoint.mysql import MySQL
from tests.support.proxy import Proxy
from tests.support.waiting import until


async def test_mysql_is_unreachable_until_its_route_returns(mysql_database) -> None:
    async with Proxy(urlsplit(mysql_database.url).port) as proxy:
        ledger = MySQL("ledger", proxy.url(mysql_database.url))
        coordinator = Coordinator("memory:", cluster="shop", participants=[ledger])
        async with coordinator:
            reachability = coordinator._require_engine().reachability
            proxy.black_hole()
            assert await reachability.is_any_unreachable(["ledger"])
            proxy.heal()
            await until(lambda: not reachability.unreachable)
