"""The Flask service of the guides under gunicorn: threads, several workers, with and without fork.

Nothing is opened before the first request, in whichever process that is.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from werkzeug.test import TestResponse

from syncpoint.testing import lose_response, unreachable, vote_no
from tests.integration.howto.page import reference, snippets
from tests.integration.howto.serving import (
    BALANCE,
    ExampleDatabases,
    Server,
    command,
    load,
    serving,
)
from tests.support.held_clock import clock_held
from tests.support.waiting import until_blocking

BIND = "--bind=fd://{}"


def transfers(server: Server, count: int) -> None:
    """Send concurrent transfers, each from its own account."""
    with ThreadPoolExecutor(count) as threads:
        answers = threads.map(
            lambda n: server.post("/transfers", f"k{n}", source=f"a{n}", target="bob", amount=n),
            range(count),
        )
        for number, response in enumerate(answers):
            assert response.status_code == 200, response.text
            assert response.json() == {"balance": BALANCE - number}


def test_flask_transfers_across_threads_and_workers(shop: ExampleDatabases) -> None:
    with serving(shop, command("flask"), socket_option=BIND) as server:
        transfers(server, 8)
        repeated = server.post("/transfers", "k1", source="a1", target="bob", amount=1)
        assert repeated.status_code == 200 and repeated.json() == {"balance": BALANCE - 1}
        refused = server.post("/transfers", "k9", source="nobody", target="bob", amount=1)
        assert refused.status_code == 404
        assert server.post("/transfers", source="a1", target="bob", amount=1).status_code == 400
    assert shop.entries() == {f"k{n}": 1 for n in range(8)}


def test_flask_maps_outcomes_to_responses(
    shop: ExampleDatabases, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    example = load("flask_app", shop, monkeypatch)
    request.addfinalizer(example.engine.dispose)
    patient, hurried = (
        example.coordinator.transactional(timeout=seconds, idempotency_key=lambda key, **_: key)(
            example.transfer.__wrapped__
        )
        for seconds in (60, 2)
    )
    monkeypatch.setattr(example, "transfer", patient)
    order = {"source": "a1", "target": "bob", "amount": 1}
    client = example.app.test_client()

    def post() -> TestResponse:
        return client.post("/transfers", json=order, headers={"Idempotency-Key": "k"})

    with example.coordinator.blocking:
        with vote_no(example.ledger, "too many locks", retryable=True):
            response = post()
        assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
        assert response.json == {"error": "try again"}
        monkeypatch.setattr(example, "transfer", hurried)
        with unreachable(example.coordinator):
            response = post()
        assert (response.status_code, response.headers["Retry-After"]) == (503, "1")
        assert response.json == {"error": "try again"}
        monkeypatch.setattr(example, "transfer", patient)
        with vote_no(example.ledger, "a deferred constraint"):
            response = post()
        assert (response.status_code, response.json) == (409, {"error": "rolled back"})
        monkeypatch.setattr(example, "transfer", hurried)
        with (
            lose_response(example.coordinator, "propose", times=10_000) as fault,
            clock_held(until=lambda: fault.struck),
        ):
            response = post()
        assert response.status_code == 202
        where = response.headers["Location"]
        until_blocking(lambda: client.get(where).json == {"status": "committed"})
        assert client.get("/transactions/nonsense").status_code == 404
        until_blocking(lambda: shop.entries() == {"k": 1})


def test_flask_factory_commits_both_binds_or_neither(
    shop: ExampleDatabases, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    example = load("flask_factory", shop, monkeypatch)
    for source in ("a1", "a2"):  # two applications share `db` and the blueprint
        app = example.create_app()
        with app.app_context():
            for engine in example.db.engines.values():
                request.addfinalizer(engine.dispose)
        coordinator = app.extensions["syncpoint"]
        order = {"id": source, "target": "bob", "amount": 30}
        post = partial(app.test_client().post, f"/accounts/{source}/transfers", json=order)
        with coordinator.blocking:
            for participant in coordinator.participants:
                with vote_no(participant):
                    assert post().status_code == 500
                assert shop.balance(source) == BALANCE and source not in shop.entries()
            with vote_no(coordinator.participant("ledger"), retryable=True):
                assert post().json == {"balance": BALANCE - 30}
    assert shop.entries() == {"a1": 1, "a2": 1}


def test_flask_preload_forks_before_opening(shop: ExampleDatabases) -> None:
    with serving(shop, command("preload"), socket_option=BIND) as server:
        transfers(server, 8)
    assert shop.entries() == {f"k{n}": 1 for n in range(8)}


OPENS_TOO_EARLY = """
from flask_app import app, coordinator

coordinator.blocking.open()
"""
USES_IT_FIRST = """
from flask_app import app, coordinator, transfer

with coordinator.blocking:
    transfer("at start", source="a0", target="bob", amount=0)
"""


def test_flask_worker_rejects_coordinator_opened_in_parent(shop: ExampleDatabases) -> None:
    (shop.folder / "early.py").write_text(OPENS_TOO_EARLY)
    early = command("preload", "flask_app:app", "early:app")
    with serving(shop, early, socket_option=BIND, folder=shop.folder) as server:
        refused = server.post("/transfers", "k1", source="a1", target="bob", amount=1)
        assert refused.status_code == 500
        assert "the child process must open its own" in server.output()
    assert shop.entries() == {}


@pytest.mark.long
def test_flask_worker_reopens_coordinator_closed_in_parent(shop: ExampleDatabases) -> None:
    (shop.folder / "early.py").write_text(USES_IT_FIRST)
    (shop.folder / "gunicorn.conf.py").write_text(
        dict(snippets(reference("frameworks")))["gunicorn.conf.py"]
    )
    early = command("preload", "flask_app:app", "early:app")
    with serving(shop, early, socket_option=BIND, folder=shop.folder) as server:
        transfers(server, 8)
    assert shop.entries() == {"at start": 1} | {f"k{n}": 1 for n in range(8)}
