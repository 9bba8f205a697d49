"""Names, labels and abort reasons of transactions, as operators see them."""

from __future__ import annotations

import asyncio
import logging
from contextlib import nullcontext, suppress
from datetime import date
from uuid import uuid4

import pytest
from opentelemetry.sdk.trace import TracerProvider
from pydantic import SecretStr

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionAborted
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.resolve import parse_order, resolve
from syncpoint._operations.admin.transaction_views import iter_all_views
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.description import (
    NOT_DECODED,
    NOT_RECORDED,
    UNNAMED,
    TransactionDescription,
    decode_description,
    encode_description,
)
from syncpoint.coordinator.engine import aborts, names, work_report
from syncpoint.coordinator.log import retention
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.model import Status
from syncpoint.coordinator.transaction.labels import check_labels
from syncpoint.testing import FAST_SETTINGS, Memory, crash_at, vote_no
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.server_app import ServerHarness
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class DescribedService:
    """A service with two participants, and an operator's process on the same log."""

    def __init__(self, log="", **options):
        log = log or f"memory:{uuid4()}"
        self.stock, self.ledger = Memory("stock"), Memory("ledger")
        participants = [self.stock, self.ledger]
        self.coordinator = Coordinator(
            log,
            cluster="c",
            participants=participants,
            settings=FAST_SETTINGS,
            service="shop",
            **options,
        )
        copies = [Memory(item.name, item.store) for item in participants]
        self.operator = Coordinator(log, cluster="c", participants=copies, settings=FAST_SETTINGS)

        @self.coordinator.transactional(
            idempotency_key=lambda order: f"sell:{order}", labels=lambda order: {"order": order}
        )
        async def sell(order):
            await self.write()
            self.coordinator.set_label("region", "north")

        self.sell = sell

    async def write(self):
        await self.stock.put("a", 1)
        await self.ledger.put("a", 1)

    async def descriptions(self, viewer=None):
        viewer = viewer or self.operator
        is_closed = viewer.is_closed
        if is_closed:
            await viewer.open(sweep=False)
        snapshot, log = await take_snapshot(viewer), viewer._require_engine().log
        views = iter_all_views(log, snapshot, backwards=False, payloads=viewer._payloads)
        descriptions = [view.description async for view in views]
        if is_closed:
            await viewer.close()
        return descriptions


async def test_commit_has_function_service_key_labels_and_trace_id():
    shop = DescribedService()
    async with shop.coordinator:
        with TracerProvider().get_tracer("test").start_as_current_span("request") as span:
            await shop.sell(17)
    (about,) = await shop.descriptions()
    assert about.summary() == "sell (shop), key sell:17, order=17, region=north"
    assert about.trace_id == f"{span.get_span_context().trace_id:032x}"
    searched = ("sell:17", "order=17", "north", about.trace_id.upper(), "", "18")
    matched = ["key", "label order", "label region", "trace id", "", ""]
    assert list(map(about.matches, searched)) == matched


def test_synchronous_block_is_named_after_its_function_or_as_given():
    shop = DescribedService()
    tracer = TracerProvider().get_tracer("test")

    def restock(**options):
        with tracer.start_as_current_span("job"), shop.coordinator.blocking.transaction(**options):
            shop.stock.blocking.put("a", 1)
            shop.ledger.blocking.put("a", 1)

    with shop.coordinator.blocking:
        restock()
        restock(name="nightly import", labels={"day": date(2026, 1, 2)})
    first, second = asyncio.run(shop.descriptions())
    assert (first.name, len(first.trace_id)) == ("restock", 32)
    assert second.summary() == "nightly import (shop), day=2026-01-02"


async def test_joining_function_adds_labels_but_keeps_name_and_values():
    shop = DescribedService()
    inner = shop.coordinator.transactional(labels={"a": "inner", "b": 2})(shop.write)
    async with shop.coordinator, shop.coordinator.transaction(name="outer", labels={"a": 1}):
        await inner()
    assert (await shop.descriptions())[0].summary() == "outer (shop), a=1, b=2"


@pytest.mark.parametrize("point", ["prepare:after", "decide:before"])
async def test_crash_before_decision_keeps_function_service_and_key(point):
    shop = DescribedService()
    async with shop.coordinator, crash_at(shop.coordinator, point):
        await shop.sell(17)
    (about,) = await shop.descriptions()
    assert (about.summary(), about.missing) == ("sell (shop), key sell:17", NOT_RECORDED)
    await shop.operator.open(sweep=False)
    assert (await shop.operator.recover()).aborted == 1
    await shop.operator.close()
    (about,) = await shop.descriptions()
    assert (about.summary(), about.abort.cause) == ("sell (shop), key sell:17", "recovery")


async def test_stalled_catalog_write_neither_blocks_the_commit_nor_outlives_a_crash():
    shop, writers = DescribedService(), []

    async def stall(*arguments):
        writers.append(asyncio.current_task())
        await asyncio.Event().wait()

    async with shop.coordinator, crash_at(shop.coordinator, "commit:before"):
        shop.coordinator._require_engine().names._exchange = stall
        await shop.sell(17)
    assert [writer.cancelled() for writer in writers] == [True]


async def test_crash_after_decision_keeps_everything():
    shop = DescribedService()
    async with shop.coordinator, crash_at(shop.coordinator, "commit:before"):
        await shop.sell(17)
    (about,) = await shop.descriptions()
    assert (about.labels, about.missing) == ({"order": "17", "region": "north"}, "")


@pytest.mark.parametrize("point", ["decide:before", "commit:before"])
async def test_transactional_step_names_its_saga_after_a_crash(point):
    shop = DescribedService()
    sagas = Sagas(shop.coordinator)

    @sagas.step(transactional=True, pivot=True, name="book")
    async def book() -> None:
        await shop.write()

    @sagas.saga
    async def order() -> None:
        await book()

    async with shop.coordinator, crash_at(shop.coordinator, point):
        await order.with_id("order-17")()
    (about,) = await shop.descriptions()
    assert about.summary() == "book (shop), saga order-17"
    assert about.step.startswith("book")


@pytest.mark.parametrize("failure", ["raised", "joined", "vote"])
async def test_transactional_step_abort_does_not_quote_a_secret(failure):
    shop = DescribedService()
    sagas = Sagas(shop.coordinator)

    @shop.coordinator.transactional
    async def check(card):
        raise ValueError(f"invalid card {card}")

    @sagas.step(transactional=True, pivot=True, name="pay", attempts=1)
    async def pay(card: SecretStr) -> None:
        await shop.write()
        if failure != "vote":
            with suppress(ValueError) if failure == "joined" else nullcontext():
                await check(card.get_secret_value())

    @sagas.saga
    async def order(card: SecretStr) -> None:
        await pay(card)

    async with shop.coordinator:
        refusal = vote_no(shop.stock, reason="duplicate card canary")
        with refusal if failure == "vote" else nullcontext(), suppress(Exception):
            await order.with_id("order-17")(SecretStr("canary"))
    about, *_ = descriptions = await shop.descriptions()
    assert "canary" not in repr(descriptions)
    assert about.saga == "order-17"
    assert about.abort.summary == ("vote" if failure == "vote" else "ValueError")


async def test_operator_abort_of_running_transaction_keeps_its_labels(monkeypatch):
    monkeypatch.setattr(work_report, "PUBLISH_AFTER_SECONDS", 0)
    shop = DescribedService()
    async with shop.coordinator:
        with pytest.raises(TransactionAborted):
            async with shop.coordinator.transaction(name="slow", labels={"order": 17}) as txn:
                await shop.write()
                await until(shop.descriptions)
                assert (await shop.descriptions())[0].summary() == "slow (shop), order=17"
                await shop.operator.open(sweep=False)
                await resolve(shop.operator, parse_order(txn.id, "abort", None, "stuck", by="ada"))
                await shop.operator.close()
    (about,) = await shop.descriptions()
    assert (about.labels, about.abort.summary) == ({"order": "17"}, "operator: ada: stuck")


@pytest.mark.parametrize("key", [None, "k"])
async def test_abort_reasons(key):
    shop = DescribedService()
    transaction = shop.coordinator.transaction
    async with shop.coordinator:
        with suppress(ValueError):
            async with transaction(key=key):
                raise ValueError("no postgresql://u:hunter2@db/x\n\udc80" + "x" * 9000)
        with suppress(TransactionAborted):
            async with transaction(key=key, timeout=0.05):
                await asyncio.Event().wait()
        with suppress(TransactionAborted), vote_no(shop.stock, "sold out"):
            async with transaction(key=key):
                await shop.write()
        with suppress(TransactionAborted):
            async with transaction(key=key) as txn:
                txn.abort("changed my mind")
    raised, late, refused, asked = [about.abort for about in await shop.descriptions()]
    assert raised.summary.startswith(r"ValueError: no postgresql://u:***@db/x \udc80xx")
    assert len(raised.message) == 300
    assert late.summary.startswith("deadline: the deadline of 0.05 s passed")
    assert (refused.summary, asked.summary) == ("vote: sold out", "requested: changed my mind")


class ResponseError(Exception):
    """Looks up unknown attributes in a response, as the errors of some API clients do."""

    def __getattr__(self, name):
        return {}[name]


class UnprintableError(Exception):
    def __str__(self):
        return f"status {self.status}"


def create_self_caused_error():
    error = ValueError("again")
    error.__cause__ = error  # as after `raise error from error`
    return error


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("create", [create_self_caused_error, ResponseError, UnprintableError])
async def test_unusual_exception_is_rolled_back_and_recorded(create, is_joined):
    shop, error = DescribedService(), create()
    transaction = shop.coordinator.transaction
    async with shop.coordinator:
        with pytest.raises(TransactionAborted if is_joined else type(error)):
            async with transaction() as txn:
                await shop.write()
                with suppress(type(error)):
                    async with transaction() if is_joined else nullcontext():
                        raise error
                if not is_joined:
                    raise error
        assert txn.has_ended
    (about,) = await shop.descriptions()
    assert about.abort.error == type(error).__name__


class SafeText(str):
    """A string that `str()` leaves unchanged, like Django's `SafeString`."""

    def __str__(self):
        return self


async def test_string_subclasses_do_not_prevent_the_commit():
    shop = DescribedService()
    labels = {SafeText("a"): SafeText("b")}
    options = {"name": SafeText("pay"), "key": SafeText("k"), "labels": labels}
    async with shop.coordinator, shop.coordinator.transaction(**options):
        await shop.write()
    assert (await shop.descriptions())[0].summary() == "pay (shop), key k, a=b"


async def test_abort_is_recorded_later_and_a_burst_leaves_room_for_a_rare_one(monkeypatch):
    monkeypatch.setattr(aborts, "ABORT_FLUSH_SECONDS", 3600)
    shop = DescribedService()
    async with shop.coordinator:
        for error in [KeyError(), *[ValueError()] * 500]:
            with suppress(KeyError, ValueError):
                async with shop.coordinator.transaction() as txn:
                    raise error
        assert await shop.coordinator.status(txn.id_in_logs) is Status.UNDECIDED
    errors = [about.abort.error for about in await shop.descriptions()]
    assert errors == ["KeyError", *["ValueError"] * aborts.MAX_QUEUED_ALIKE]


async def test_codec_encrypts_labels_and_abort_message(tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "syncpoint")
    shop = DescribedService(f"sqlite:///{tmp_path}/log.db", payload_codec=aes_codec(OLD_KEY))
    async with shop.coordinator:
        with suppress(ValueError):
            async with shop.coordinator.transaction(name="pay", labels={"who": "canary"}):
                raise ValueError("canary")
    assert b"canary" not in b"".join(path.read_bytes() for path in tmp_path.glob("log.db"))
    assert "canary" not in repr([vars(record) for record in caplog.records])
    (hidden,), (shown,) = await shop.descriptions(), await shop.descriptions(shop.coordinator)
    assert (hidden.summary(), hidden.abort.summary) == ("pay (shop)", "ValueError")
    assert hidden.missing == NOT_DECODED
    assert (shown.labels, shown.abort.message) == ({"who": "canary"}, "canary")


async def test_log_records_have_the_names(caplog):
    caplog.set_level(logging.DEBUG, "syncpoint.driver")
    shop = DescribedService()
    async with shop.coordinator:
        await shop.sell(17)
    (ended,) = [record for record in caplog.records if record.what == "ended"]
    assert (ended.function, ended.service, ended.key) == ("sell", "shop", "sell:17")
    assert ended.labels == {"order": "17", "region": "north"}


async def test_dashboard_shows_names_as_text_and_hides_messages_from_readers(tmp_path):
    shop = DescribedService()
    async with shop.coordinator:
        with suppress(ValueError):
            async with shop.coordinator.transaction(name="<b>", labels={"a": "<script>"}) as txn:
                raise ValueError("canary")
    async with shop.coordinator, crash_at(shop.coordinator, "decide:before"):
        await shop.sell(17)
    await shop.operator.open(sweep=False)
    ((xid, _),) = shop.stock.store.prepared.values()
    await shop.operator._require_engine().log.report(
        Incident(str(xid), "stock", None, "forgotten", 1)
    )
    server = ServerHarness(tmp_path, shop.operator, per_second=1e6)
    await server.poll()
    reader, browser = server.client(server.token(Role.READER)), await server.browser(Role.OPERATOR)
    for path in ("/transactions?state=aborted", f"/transactions/{txn.id_in_logs}"):
        page, response = (await browser.get(path)).text, (await reader.get(f"/api/v1{path}")).text
        assert all(text in page for text in ("&lt;b&gt;", "&lt;script&gt;", "canary"))
        assert "ValueError" in response and "canary" not in response
    for path in ("/needs", "/transactions", f"/transactions/{xid.transaction}"):
        assert "sell:17" in (await browser.get(path)).text
        assert '"name":"sell"' in (await reader.get(f"/api/v1{path}")).text
    (member,) = (await reader.get("/api/v1/members")).json()["members"]
    await shop.operator.close()
    assert member["service"] == "tests"


async def test_catalog_is_bounded_and_branch_ids_stay_unique(monkeypatch):
    monkeypatch.setattr(names, "MAX_CATALOG_BYTES", 500)
    monkeypatch.setattr(names, "MAX_NAMES", 50)
    shop = DescribedService()
    async with shop.coordinator:
        for number in range(100):
            async with shop.coordinator.transaction(name=f"order {number}"):
                await shop.write()
        metadata = await shop.coordinator._require_engine().log.read_metadata()
    (catalog,) = (value for name, value in metadata.items() if name != retention.METADATA_NAME)
    assert len(catalog) <= 500 and "order 49" in catalog and "order 50" not in catalog
    assert len(shop.stock.store.ended.keys() | shop.ledger.store.ended.keys()) == 200
    assert (await shop.descriptions())[-1].name == "order 99"


def test_members_command_shows_the_service(tmp_path, capsys):
    log, config = f"sqlite:///{tmp_path}/log.db", tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "c"\nlog = "{log}"\n')
    with DescribedService(log).coordinator.blocking:
        assert main(["members", "--config", str(config)]) == 0
    assert " shop " in capsys.readouterr().out


def test_label_values_are_bounded_text_without_secrets():
    given = {"a": None, "b": SecretStr("x"), "password": "x", "c": "é" * 999, "d": "a\nb"}
    assert check_labels(given) == {"b": "***", "password": "***", "c": "é" * 199 + "…", "d": "a b"}


def test_labels_that_name_credentials_are_masked():
    secret = ["api_key", "apiKey", "access_token", "token", "Authorization", "cookie", "passphrase"]
    assert set(check_labels(dict.fromkeys(secret, "x")).values()) == {"***"}
    public = dict.fromkeys(["key", "token_type", "author", "card"], "x")
    assert check_labels(public) == public


@pytest.mark.parametrize("name", ["token_id", "tokenName", "api_token.ID", "authorization_id"])
def test_label_that_identifies_a_token_can_be_searched(name):
    stored = encode_description(TransactionDescription(labels=check_labels({name: "a7"})))
    assert decode_description(stored).matches("a7") == f"label {name}"
    assert check_labels({name: SecretStr("a7")}) == {name: "***"}
    assert check_labels({name: "Bearer 1234abcd"}) == {name: "Bearer ***"}


@pytest.mark.parametrize(
    "name", ["id_token", "token_value", "secret_id", "secret_token_id", "authorization_code"]
)
def test_label_that_resembles_a_token_id_is_masked(name):
    stored = encode_description(TransactionDescription(labels={name: "a7"}))
    assert check_labels({name: "a7"}) == decode_description(stored).labels == {name: "***"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"labels": ["a"]}, "labels are a list: give a dict"),
        ({"labels": {"a b": 1}}, "a label is named 'a b'"),
        ({"labels": {"a": [1]}}, "label 'a' is a list"),
        ({"labels": {f"a{n}": n for n in range(11)}}, "up to 10 labels"),
        ({"name": "a\nb"}, "printable text of 1 to 100 characters"),
    ],
)
def test_invalid_name_or_labels_are_rejected(options, message):
    coordinator = DescribedService().coordinator
    for create in (coordinator.transaction, coordinator.transactional):
        with pytest.raises(ConfigurationError, match=message):
            create(**options)


@pytest.mark.parametrize("data", [b"", b"\x01", b"\x91\x01", b"\x91\xa1\xff"])
def test_unreadable_description_is_empty(data):
    assert decode_description(data) == UNNAMED


def test_service_defaults_and_is_shared_with_sagas(monkeypatch, tmp_path):
    monkeypatch.setenv("OTEL_SERVICE_NAME", "traced")
    coordinator = Coordinator("memory:", cluster="c")
    assert (coordinator.service, Sagas(coordinator)._registry.services.name) == ("traced", "")
    Sagas(coordinator, service="orders")
    assert coordinator.service == "orders"
    (tmp_path / "s.toml").write_text('cluster = "c"\nlog = "memory:"\nservice = "billing"\n')
    sagas = Sagas(Coordinator.from_config(tmp_path / "s.toml"))
    assert sagas._registry.services.name == "billing"


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("order-42/é", "order-42/é"),
        ("password=hunter2", "password=***"),
        ("postgresql://app:hunter2@db", "postgresql://app:***@db"),
        ("a  b", "a b"),
        ("a\u00a0b\tc", "a b c"),
        ("a\ud800", "a\\ud800"),
        ("-" * 201, "-" * 199 + "…"),
    ],
    ids=["plain", "option", "url", "spaces", "whitespace", "surrogate", "long"],
)
def test_label_value_is_masked_and_put_on_one_line(value: str, shown: str) -> None:
    assert check_labels({"note": value}) == {"note": shown}
