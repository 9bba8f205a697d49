"""A transaction's blockers and a deadlock victim's cycle, on its page, in the API and in `show`."""

from __future__ import annotations

import asyncio

import psycopg
import pytest

from syncpoint import Coordinator, Settings, TransactionAborted
from syncpoint._operations.admin.detail import describe_transaction
from syncpoint._operations.cli import transactions
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.engine import work_report
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.postgres.lock_waits import ADVISORY, SHOWN_ADVISORY
from tests.support.waiting import until

pytestmark = detects_deadlocks

MARKUP = "<b>[red]private</b>"
STATEMENT = f"{ADVISORY} /* {MARKUP} */"
SHOWN = f"{SHOWN_ADVISORY} /* {MARKUP} */"
SETTINGS = Settings(heartbeat_interval=0.3)


class Operator:
    """An application, and a daemon with its own coordinator."""

    def __init__(self, directory, urls):
        self._log, self._urls = f"sqlite:///{directory}/log.db", urls
        self.owner, self.observer = self.coordinator(), self.coordinator()
        self.accounts, self.ledger = self.owner.participants
        self.server = ServerHarness(directory, self.observer, per_second=1e6)

    def coordinator(self):
        participants = [PostgreSQL(name, url) for name, url in self._urls.items()]
        return Coordinator(self._log, cluster="bank", participants=participants, settings=SETTINGS)

    async def read(self, transaction, field):
        api = self.server.client(self.server.token(Role.OPERATOR))
        return (await api.get(f"/api/v1/transactions/{transaction}")).json().get(field)

    async def check_displays(self, transaction, other, capsys):
        """Check the link to `other`, and that the statement is text that a reader does not see."""
        path = f"/transactions/{transaction}"
        page = (await (await self.server.browser(Role.OPERATOR)).get(path)).text
        assert f'href="/transactions/{other}"' in page
        assert "&lt;b&gt;[red]private" in page and MARKUP not in page
        reader = await self.server.browser(Role.READER)
        api = self.server.client(self.server.token(Role.READER))
        for response in (await reader.get(path), await api.get(f"/api/v1{path}")):
            assert other in response.text and "[red]" not in response.text
        for as_json in (False, True):
            await asyncio.to_thread(
                transactions.show_transaction, self.coordinator(), transaction, as_json=as_json
            )
            output = capsys.readouterr().out
            assert other in output and SHOWN in output


@pytest.fixture
async def operator(database, second_database, tmp_path):
    harness = Operator(tmp_path, {"accounts": database, "ledger": second_database})
    async with harness.owner:
        await harness.observer.open(sweep=False, tolerate_unreachable=True)
        yield harness
        await harness.observer.close()


async def test_waiting_transaction_names_its_blocker(operator, database, monkeypatch, capsys):
    monkeypatch.setattr(work_report, "PUBLISH_AFTER_SECONDS", 0.0)
    ids, finish = {}, asyncio.Event()

    async def lock(name):
        async with operator.owner.transaction(name=name, timeout=250) as transaction:
            ids[name] = transaction.id
            await (await operator.accounts.connection()).execute(STATEMENT)
            await finish.wait()

    async def blockers(name, expected):
        async def read():
            waits = await operator.read(ids.get(name), "waits_for")
            return waits if waits and waits[0]["name"].startswith(expected) else None

        return await until(read)

    with psycopg.connect(database) as foreign:
        foreign.execute(ADVISORY.encode())
        tasks = [asyncio.create_task(lock("holder"))]
        (wait,) = await blockers("holder", "session")
        assert str(foreign.info.backend_pid) in wait["name"] and wait["transaction"] == ""
    tasks.append(asyncio.create_task(lock("waiter")))
    assert await blockers("waiter", "holder") == [
        {
            "name": "holder",
            "participant": "accounts",
            "statement": SHOWN,
            "transaction": ids["holder"],
        }
    ]
    await operator.check_displays(ids["waiter"], ids["holder"], capsys)
    assert await operator.read(ids["holder"], "waits_for") == []
    (blocked,) = await operator.read(ids["holder"], "blocked")
    assert blocked["transaction"] == ids["waiter"]
    finish.set()
    await asyncio.gather(*tasks)


async def test_victim_is_listed_and_its_cycle_links_to_the_survivor(operator, capsys):
    both_locked = asyncio.Barrier(2)

    async def transfer(name, first, second):
        async with operator.owner.transaction(name=name, timeout=250):
            await (await first.connection()).execute(f"CREATE TABLE {name} (); {STATEMENT}")
            await both_locked.wait()
            await (await second.connection()).execute(f"CREATE TABLE {name} (); {STATEMENT}")

    results = await asyncio.gather(
        transfer("forth", operator.accounts, operator.ledger),
        transfer("back", operator.ledger, operator.accounts),
        return_exceptions=True,
    )
    (error,) = [result for result in results if result is not None]
    assert isinstance(error, TransactionAborted)
    own, other = await until(lambda: operator.read(error.transaction_id, "cycle"))
    assert own["transaction"] == error.transaction_id
    assert {(wait["name"], wait["participant"]) for wait in (own, other)} == {
        ("forth", "ledger"),
        ("back", "accounts"),
    }
    survivor = (await describe_transaction(operator.observer, other["transaction"])).detail
    assert (survivor.decision[:6], survivor.view.description.name) == ("commit", other["name"])
    await operator.check_displays(error.transaction_id, other["transaction"], capsys)
    listed = await (await operator.server.browser()).get("/transactions?state=aborted")
    assert error.transaction_id in listed.text and "Deadlock" in listed.text
