"""An etcd log that stops responding or revokes access while a coordinator is open."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.embedded.etcd import QUICK as QUICK_ELECTION
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.testing import FAST_SETTINGS, Memory
from tests.support.servers.etcd import administer, new_prefix
from tests.support.waiting import until


def begin_error(coordinator: Coordinator) -> str:
    """Return why no transaction can begin, or an empty string."""
    try:
        coordinator._require_engine().ids.generate()
    except LogUnavailable as error:
        return str(error)
    return ""


async def test_no_transaction_begins_without_majority(etcd_three: EmbeddedEtcd) -> None:
    a, b = Memory("a"), Memory("b")
    url = etcd_three.url(new_prefix())
    async with Coordinator(
        url, cluster="shop", participants=[a, b], settings=FAST_SETTINGS
    ) as coordinator:
        for node in etcd_three.each[:2]:
            await asyncio.to_thread(node.kill)
        assert "no transaction can begin" in await until(lambda: begin_error(coordinator))
        with pytest.raises(LogUnavailable):
            async with coordinator.transaction():
                pytest.fail("it has begun")
        await asyncio.to_thread(etcd_three.start)

        async def commit() -> bool:
            with suppress(LogUnavailable):
                async with coordinator.transaction(timeout=FAST_SETTINGS.max_timeout):
                    await a.put("x", 1)
                    await b.put("x", 1)
                return True
            return False

        await until(commit)
    assert a.committed == b.committed == {"x": 1}


async def test_coordinator_closes_after_password_change() -> None:
    with EmbeddedEtcd(1, {**QUICK_ELECTION, "bcrypt-cost": "4"}) as etcd:
        for user in ("root", "app"):
            administer(etcd[0], "auth/user/add", name=user, password="first")
            administer(etcd[0], "auth/role/add", name=user)
            administer(etcd[0], "auth/user/grant", user=user, role="root")
        administer(etcd[0], "auth/enable")
        url = etcd.url("shop").replace("etcd://", "etcd://app:first@")
        coordinator = Coordinator(
            url, cluster="shop", participants=[Memory("a")], settings=FAST_SETTINGS
        )
        async with coordinator:
            token = administer(etcd[0], "auth/authenticate", name="root", password="first")["token"]
            administer(etcd[0], "auth/user/changepw", token=token, name="app", password="second")
            await until(lambda: "user:password@" in begin_error(coordinator))
        assert coordinator._log is None, "nothing is left open"
