"""Services that are one step apart in the manual's rotation of the secret work together."""

from __future__ import annotations

import re
from itertools import pairwise

import pytest
from flask import Flask

from syncpoint import TransactionAborted
from syncpoint.coordinator.participant import Level
from syncpoint.http import WSGITransactionMiddleware
from tests.integration.howto import page
from tests.support.participants.http.services import SETTINGS, Payments, Shop, serving, serving_wsgi

SECRETS = {"old": "the secret before the rotation", "new": "the secret after the rotation"}
STEPS = ["old", *re.findall(r"^\| \d \| `\[(.+)\]`", page.reference("services"), re.MULTILINE)]
ADJACENT_STEPS = [*pairwise(STEPS), *pairwise(reversed(STEPS))]


def get_secrets(step: str) -> list[str]:
    return [SECRETS[name] for name in step.split(", ")]


@pytest.fixture
def log(tmp_path) -> str:
    return f"sqlite:///{tmp_path / 'syncpoint.db'}"


def test_rotation_ends_with_only_the_new_secret():
    assert STEPS[-1] == "new"


@pytest.mark.parametrize(("caller", "callee"), ADJACENT_STEPS)
async def test_asgi_service_one_step_apart_commits(caller, callee, log, database, second_database):
    payments = Payments(log, second_database, secret=get_secrets(callee))
    async with payments.coordinator, serving(payments.app) as url:
        shop = Shop(log, (database, second_database), payments, url, get_secrets(caller))
        async with shop.coordinator, shop.client:
            async with shop.coordinator.transaction():
                await shop.take()
                await shop.call()
            assert shop.balances() == (70, 130)
            [finding] = await shop.services.check(
                shop.coordinator._require_engine().identity.id, SETTINGS
            )
            assert finding.level is Level.OK


def test_wsgi_service_with_another_first_secret_commits(log, database, second_database):
    payments = Payments(log, second_database)
    app = Flask(__name__)

    @app.post("/give")
    @payments.coordinator.transactional(propagation="mandatory")
    def give():
        payments.ledger.blocking.connection().execute("UPDATE account SET balance = balance + 30")
        return "given"

    secrets = get_secrets("new, old")
    joined = WSGITransactionMiddleware(app, coordinator=payments.coordinator, secret=secrets)
    with payments.coordinator.blocking, serving_wsgi(joined) as url:
        shop = Shop(log, (database, second_database), payments, url, get_secrets("old, new"))
        with (
            shop.coordinator.blocking,
            shop.blocking_client,
            shop.coordinator.blocking.transaction(),
        ):
            shop.take_blocking(30)
            shop.blocking_client.post("/give")
        assert shop.balances() == (70, 130)


@pytest.mark.parametrize(("caller", "callee"), [("old, new", "new"), ("old", "new, old")])
async def test_skipped_step_aborts_with_the_cause(caller, callee, log, database, second_database):
    payments = Payments(log, second_database, secret=get_secrets(callee))
    async with payments.coordinator, serving(payments.app) as url:
        shop = Shop(log, (database, second_database), payments, url, get_secrets(caller))
        async with shop.coordinator, shop.client:
            with pytest.raises(TransactionAborted, match="must accept the other's first"):
                async with shop.coordinator.transaction():
                    await shop.take()
                    await shop.call()
            assert await shop.settled() == (100, 100)
