"""`sagas show`, the HTTP API and the dashboard link parents and children both ways."""

from __future__ import annotations

import asyncio
import json
from urllib.parse import quote

import pytest

from syncpoint import CompensationFailed, Coordinator, Sagas
from syncpoint._operations.cli.saga_output import show_saga
from syncpoint._operations.server.access.tokens import Role
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.child_sagas import ParentChildSagas
from tests.support.saga.journals import JournalFile

PARENT = "<b>[red]order</b>/1"
CHILD = '"><script>[bold]ship/1?x'


@pytest.fixture
def journals(tmp_path):
    return JournalFile(tmp_path)


async def show(journals, capsys, saga, *, as_json=False):
    coordinator = Coordinator.from_config(journals.config)
    assert await asyncio.to_thread(show_saga, coordinator, saga, as_json=as_json) == 0
    return capsys.readouterr().out


async def test_links_are_shown_both_ways_as_text(journals, tmp_path, capsys):
    coordinator = Coordinator.from_config(journals.config)
    sagas = Sagas(coordinator)

    @sagas.saga
    async def shipping() -> None:
        pass

    @sagas.step(harmless=True)
    async def ship() -> None:
        await shipping.with_id(CHILD)()
        await shipping.with_id("free").detached()()
        await shipping.with_id("unrelated")()

    @sagas.saga
    async def order() -> None:
        await ship()

    async with coordinator:
        await shipping.with_id("unrelated")()
        await order.with_id(PARENT)()

        parent = json.loads(await show(journals, capsys, PARENT, as_json=True))
        child = json.loads(await show(journals, capsys, CHILD, as_json=True))
        listed = [(one["saga"], one["state"], one["detached"]) for one in parent["children"]]
        assert listed == [(CHILD, "COMPLETED", False), ("free", "COMPLETED", True)]
        assert parent["parent"] is None
        assert child["parent"]["saga"] == PARENT
        assert child["parent"]["step"] == parent["steps"][0]["step"]
        assert f"child         {CHILD} (shipping, COMPLETED" in await show(journals, capsys, PARENT)
        assert f"parent        {PARENT} (order, COMPLETED" in await show(journals, capsys, CHILD)

        server = ServerHarness(tmp_path, coordinator, per_second=1e6)
        client = server.client(server.token(Role.OPERATOR))
        for saga, output, other in ((PARENT, parent, CHILD), (CHILD, child, PARENT)):
            path = f"/sagas/{quote(saga, safe='')}"
            response = (await client.get(f"/api/v1{path}")).json()
            assert (response["parent"], response["children"]) == (
                output["parent"],
                output["children"],
            )
            page = (await client.get(path)).text
            assert f'href="/sagas/{quote(other, safe="")}"' in page
            assert other not in page


async def test_show_names_the_child_that_blocks_its_parent(journals, capsys):
    family = ParentChildSagas(f"sqlite:///{journals.log}")
    family.unpack_fails = True
    async with family.coordinator:
        parent = await family.place("start")
        await parent.cancel("withdrawn")
        with pytest.raises(CompensationFailed):
            await parent.result()
        output = await show(journals, capsys, "order")
    assert "parked        child saga child failed to compensate" in output
    assert "syncpoint sagas skip order ship:" in output
