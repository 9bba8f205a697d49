"""A webhook's row and its event commit together, on every log."""

from __future__ import annotations

import secrets

import pytest

from syncpoint.postgres import PostgreSQL
from syncpoint.testing import FAST_SETTINGS, assert_atomic, crash_at
from tests.support.marks import long
from tests.support.saga.tally import Tally
from tests.support.servers.clusters import CLUSTERS, shared_log
from tests.support.servers.postgres import query
from tests.support.waiting import until

INSERT = "INSERT INTO entry (note) VALUES (gen_random_uuid()::text)"


@pytest.fixture(params=["colocated", *map(long, ("sqlite", "postgresql", *CLUSTERS))])
def tally(request, database, tmp_path):
    local = {
        "sqlite": f"sqlite:///{tmp_path}/log.db",
        "colocated": f"{database}?schema=log_{secrets.token_hex(4)}",
    }
    url = local.get(request.param) or shared_log(request.param, request)
    return Tally(url, PostgreSQL("accounts", database), settings=FAST_SETTINGS)


@pytest.mark.parametrize(("point", "sent"), [long("decide:before", []), ("decide:after", [1])])
async def test_row_and_event_are_atomic_through_a_crash(tally, database, point, sent):
    [accounts] = tally.coordinator.participants
    async with tally.coordinator:
        await tally.collect.with_id("t").start()
        async with crash_at(tally.coordinator, point), tally.coordinator.transaction():
            await (await accounts.connection()).execute(INSERT)
            await tally.sagas.send("t", "number", 1)
    await assert_atomic(tally.coordinator)

    async def is_delivered():
        return not await tally.sagas.list(function="syncpoint:send", include_ended=False)

    async with tally.coordinator:
        await until(is_delivered)
        assert await tally.finish("t") == sent
    assert query(database, "SELECT count(*) FROM entry") == [(len(sent),)]


def test_synchronous_transaction_and_step_send_on_commit(tally, database):
    [accounts], sagas = tally.coordinator.participants, tally.sagas

    @sagas.step(transactional=True, pivot=True)
    def notify() -> None:
        accounts.blocking.connection().execute(INSERT)
        sagas.blocking.send("t", "number", 2)
        sagas.blocking.send("self", "echo", 7)

    @sagas.step(transactional=True, harmless=True)
    def before() -> None:
        pass

    @sagas.saga
    def notifier() -> int:
        before()
        notify()
        return sagas.blocking.event("echo", int)

    @sagas.saga
    def pair() -> list[int]:
        return [sagas.blocking.event("number", int) for _ in range(2)]

    with tally.coordinator.blocking:
        with tally.coordinator.blocking.transaction():
            accounts.blocking.connection().execute(INSERT)
            handle = pair.with_id("t").start()
            handle.send("number", 1)
        with pytest.raises(LookupError), tally.coordinator.blocking.transaction():
            handle.send("number", 9)
            raise LookupError
        assert notifier.with_id("self")() == 7
        assert sorted(handle.result()) == [1, 2]
