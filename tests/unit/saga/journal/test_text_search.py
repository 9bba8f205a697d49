"""The search for sagas by a part of their id or of a value in their arguments."""

from __future__ import annotations

import asyncio
import json
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr

from syncpoint import ConfigurationError, Coordinator, Sagas
from syncpoint._operations.cli import main
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.journal import listing, text_search
from syncpoint.saga.journal.envelopes import with_payload_codec
from tests.support.coordinator.encryption import NEW_KEY, OLD_KEY, aes_codec
from tests.support.saga.many_sagas import JOURNALS, StoredSaga
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Account(BaseModel):
    holder: str
    phrase: SecretStr


FOUND = [
    ("Globex  Corp", ["globex", " GLOBEX corp\n", '"Globex"', "lobe", "globex\u00a0corp"]),
    ("Jörg Weiß", ["JÖRG WEISS", "jo\u0308rg", "jorg"]),
    ("Пётр 山田 İpek", ["ПЁТР", "山田", "ipek"]),
    ('O\'Neil "Bo"', ["o'neil", "O\u2019Neil", 'neil "bo"', '"']),
    ("C:\\new\nline", ["c:\\new", "\\", "new line"]),
    ("5% off_", ["%", "_"]),
    (880123, ["880123", 880123, "8012"]),
    (19.9, ["19.9", "19.90"]),
    (Decimal("77.50"), ["77.5", "77.50"]),
    ({"lines": [{"sku": ("chair", "desk")}], "gift": True, "note": None}, ["chair"]),
    (Account(holder="Ada", phrase=SecretStr("sesame")), ["ada"]),
]
NOT_FOUND = ["order", "sku", "decimal", "account", "null", "{", "g%x", "chair desk", "\0", "shop"]


@pytest.mark.parametrize("kind", ["memory", "sqlite", "encoded"])
async def test_search_matches_values_as_they_are_typed(kind, tmp_path):
    url = f"sqlite:///{tmp_path}/log.db" if kind == "sqlite" else "memory:"
    codec = aes_codec(OLD_KEY) if kind == "encoded" else None
    coordinator = Coordinator(url, cluster="shop", payload_codec=codec)
    sagas = Sagas(coordinator, service="shop")

    @sagas.saga
    async def place(order: Any) -> None:
        pass

    async def search(text):
        return [saga.id for saga in await sagas.list(containing=text)]

    async with coordinator:
        for number, (value, _) in enumerate(FOUND):
            await place.with_id(f"ORD-{number}")(value)
        generated = await sagas.enqueue("reserve", {"sku": "Sofa"}, service="stock")
        for number, (_, texts) in enumerate(FOUND):
            for text in texts:
                assert await search(text) == [f"ORD-{number}"], text
        for text in [*NOT_FOUND, "sesame", "***", generated.id[-8:]]:
            assert await search(text) == [], text
        assert await search("rd-1") == ["ORD-10", "ORD-1"]
        assert await search("sofa") == [generated.id]
        assert await search(" ") == await search(None)
        with pytest.raises(ConfigurationError, match="containing is"):
            await search(b"globex")


async def test_search_ignores_an_argument_that_a_step_receives_as_a_secret():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def log_in(password: str) -> None:
        pass

    @sagas.saga
    async def visit(user: str, word: str) -> None:
        await log_in(word)

    async with coordinator:
        await visit("Grace", "sesame")
        assert await sagas.list(containing="grace")
        assert not await sagas.list(containing="sesa")


async def test_search_ignores_a_typed_secret_of_a_saga_enqueued_by_name():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.saga
    async def visit(user: str, word: SecretStr) -> bool:
        return word.get_secret_value() == "sesame"

    async with coordinator:
        handle = await sagas.enqueue("visit", {"user": "Grace", "word": "sesame"})
        assert await handle.result()
        assert await sagas.list(containing="grace")
        assert not await sagas.list(containing="sesa")


class Header(BaseModel):
    name: str = "Authorization"
    value: str


class Login(Account):
    country: str = "Norway"
    password: str = "sesame"


async def test_right_guess_of_a_secret_reads_no_journal(monkeypatch):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.saga
    async def visit(login: Login, header: Header | None = None, other: Any = None) -> None:
        pass

    async with coordinator:
        login = Login(holder="Ada", phrase=SecretStr("sesame"))
        await visit(login)
        await visit(login, Header(value="sesame"))
        await visit(login, other=[("Cookie", "sesame"), {1: 2, "pin": "sesame"}, login])
        await visit(login, other=["amqp://ada:sesame@mq", "/pay?token=sesame", "Bearer sesame123"])
        assert len(await sagas.list(containing="norway")) == 4
        monkeypatch.delattr(text_search.TextSearch, "matches")
        assert await sagas.list(containing="sesame") == []


async def test_search_combines_with_filters_and_pages(monkeypatch):
    monkeypatch.setattr(text_search, "BATCH_SIZE", 4)
    monkeypatch.setattr(listing, "MAX_RARE_RUNS", 4)
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    async with coordinator:
        for number, kind in enumerate([*JOURNALS] * 4):
            name = ("globex", "initech")[number % 2]
            arguments = json.dumps({"name": name}).encode()
            service = ("shop", "stock")[number % 3 == 0]
            at_ms = now_ms() - 9000 + number
            saga = StoredSaga(str(number), at_ms, kind, service=service, arguments=arguments)
            await saga.write(sagas._runtime.engine().journal)
        for filters in (
            {},
            {"newest_first": False},
            {"include_ended": False},
            {"service": "stock"},
            {"prefix": "1"},
            {"state": "parked"},
            {"state": "completed"},
            {"state": "failed-to-compensate"},
        ):
            expected = [saga for saga in await sagas.list(**filters) if int(saga.id) % 2]
            listed = []
            page = [None]
            while page := await sagas.list(**filters, containing="tech", after=page[-1], limit=3):
                listed += page
            assert listed == expected != [], filters


@pytest.fixture
def mixed_log(tmp_path):
    """The URL of a log with a plain saga of shop, and two encrypted ones of clinic."""
    url = f"sqlite:///{tmp_path}/log.db"

    async def fill():
        log, _ = open_log(url)
        await log.open()
        await StoredSaga("plain", now_ms() - 9000).write(log)
        encoded = with_payload_codec(log, Payloads(aes_codec(OLD_KEY)))
        for number, kind in enumerate(("parked", "running")):
            await StoredSaga(kind, now_ms() + number, kind, service="clinic").write(encoded)
        await log.close()

    asyncio.run(fill())
    return url


@pytest.mark.parametrize("key", [None, NEW_KEY], ids=["no codec", "another key"])
def test_search_skips_encrypted_arguments_with_a_warning(mixed_log, caplog, key):
    coordinator = Coordinator(mixed_log, cluster="shop", payload_codec=key and aes_codec(key))
    sagas = Sagas(coordinator)
    with coordinator.blocking:
        assert [saga.id for saga in sagas.blocking.list(containing=42, service="shop")] == ["plain"]
        assert "were not searched" not in caplog.text
        assert [saga.id for saga in sagas.blocking.list(containing=42)] == ["plain"]
        assert caplog.text.count("were not searched") == 1


@pytest.mark.parametrize(
    ("owner", "work", "count", "size"),
    [(text_search.codec, "peek_arguments", 10, 50_000), (Payloads, "decode", 300, 1)],
    ids=["large arguments", "payload codec"],
)
async def test_search_lets_other_tasks_run(monkeypatch, owner, work, count, size):
    coordinator = Coordinator("memory:", cluster="shop", payload_codec=aes_codec(OLD_KEY))
    sagas = Sagas(coordinator)
    async with coordinator:
        for _ in range(count):
            await sagas.enqueue("reserve", {"note": "x" * size}, service="stock")
        calls_per_iteration = [0]
        original = getattr(owner, work)

        def counted(*arguments):
            calls_per_iteration[-1] += 1
            return original(*arguments)

        monkeypatch.setattr(owner, work, counted)
        search = asyncio.create_task(sagas.list(containing="globex"))
        while not search.done():
            calls_per_iteration.append(0)
            await asyncio.sleep(0)
        assert await search == []
        assert 0 < max(calls_per_iteration) < count / 2


@pytest.mark.parametrize(
    ("command", "code", "output", "notice"),
    [
        ("sagas list --all --containing 42", 0, "plain", "encrypted"),
        ("sagas list --containing ARKE --json", 0, '"saga": "parked"', "encrypted"),
        ("find 42", 0, "sagas show plain", "encrypted"),
        ("sagas list --error KeyError", 0, "", "1 saga could not be decoded"),
        ("sagas resume --error KeyError --reason x", 5, "", "1 saga could not be decoded"),
        ("sagas retry --step ship --reason x --json", 5, "payload_codec", "could not be decoded"),
    ],
)
def test_command_names_the_missing_codec(
    mixed_log, tmp_path, capsys, command, code, output, notice
):
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{mixed_log}"\n')
    assert main([*command.split(), "--config", str(config)]) == code
    printed = capsys.readouterr()
    assert output in printed.out
    assert notice in printed.err and "payload_codec" in printed.err
    assert "saga matches" not in printed.err
