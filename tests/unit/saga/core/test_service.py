"""Services that share a log run only their own sagas, even if function names collide."""

from __future__ import annotations

import asyncio
import gc
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from weakref import ref

import pytest

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.saga.core.service import (
    LocalProgram,
    ServiceIdentity,
    _locate_function,
    explain_foreign,
)
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import get_service
from syncpoint.saga.serialization.signature import get_definition
from syncpoint.saga.worker.discovery import scanner
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

PARTICIPANT_SETS = (("orders", "events"), ("payments", "events"))
CASES = {
    # A program started differently, or from another path, is the same service.
    "the same": ("shop.main /srv/shop/main.py", "shop.main /srv/shop/main.py", {}, True),
    "as a script": ("shop.main /srv/shop/main.py", "main /srv/shop/main.py", {}, True),
    "as a module": ("main /v1/shop/main.py", "shop.main /v2/shop/main.py", {}, True),
    "a container": ("main /app/main.py h1", "main /app/main.py h2", {}, True),
    "replicas": ("main /srv/a/main.py", "main /srv/b/main.py", {"/srv/a": b"1", "/srv/b": b"1"}, 1),
    "replaced": ("main /srv/a/main.py", "main /srv/b/main.py", {"/srv/b": b"2"}, True),
    "installed": (
        "shop.main /srv/a/site-packages/shop/main.py",
        "shop.main /srv/b/site-packages/shop/main.py",
        {"/srv/a": b"1", "/srv/b": b"2"},
        True,
    ),
    "moved": ("shop.old /v1/shop/old.py", "shop.new /v2/shop/new.py", {"/v1": b"def place("}, True),
    "moved here": ("old /srv/old.py", "new /srv/new.py", {"/srv/old": b"import new"}, True),
    # A different program is a different service, and so is an ambiguous one.
    "scripts": ("pay /srv/pay.py", "ship /srv/ship.py", {"/srv/pay": b"async def place("}, False),
    "named alike": ("pay /srv/pay.py", "ship /srv/ship.py", {"/srv/pay": b"'place'"}, False),
    "folders": ("main /srv/a/main.py", "main /srv/b/main.py", {"/srv/a": b"1", "/srv/b": b"2"}, 0),
    "packages": (
        "app.main /srv/pay/app/main.py",
        "app.main /srv/ship/app/main.py",
        {"/srv/pay": b"1", "/srv/ship": b"2"},
        False,
    ),
    "machines": ("main /srv/pay/main.py h1", "main /srv/ship/main.py h2", {}, False),
    "containers": ("app.pay /app/app/pay.py h1", "app.ship /app/app/ship.py h2", {}, False),
    "other package": ("pay.main /app/pay/main.py h1", "ship.main /app/ship/main.py h2", {}, False),
    "commands": ("python -c … A", "python -c … B", {}, False),
    "a command": ("python -c … A", "main /srv/main.py", {}, False),
}
RELEASES = (
    ("v1", "v2"),
    ("releases/20261224", "releases/20261225T1200Z"),
    ("releases/41", "current"),
    ("shop-1.2.3", "shop-1.10"),
    ("blue/shop", "green/shop"),
    ("old", "new"),
    ("3f2a91c", "0b7de21"),
    ("shop_2026-12-24", "shop_2026-12-25"),
)


def parse_identity(text: str) -> ServiceIdentity:
    program, slash, rest = text.partition(" /")
    file, _, host = rest.partition(" ")
    return ServiceIdentity("", program, slash.strip() + file, (), host)


@pytest.mark.parametrize("case", CASES)
def test_program_identity_distinguishes_services(case: str) -> None:
    theirs, here, files, is_ours = CASES[case]

    def text(file: str) -> bytes | None:
        return next((content for start, content in files.items() if file.startswith(start)), None)

    ours = LocalProgram(parse_identity(here), ("place",), text)
    assert (explain_foreign(parse_identity(theirs), ours) == "") is bool(is_ours)


@pytest.mark.parametrize(("one", "other"), RELEASES)
def test_next_release_directory_is_same_service(one: str, other: str) -> None:
    theirs, here = (parse_identity(f"main /srv/{directory}/main.py") for directory in (one, other))
    assert explain_foreign(theirs, LocalProgram(here, ("place",), str.encode)) == ""
    theirs = parse_identity("main /srv/billing/main.py")
    assert "its file still exists" in explain_foreign(
        theirs, LocalProgram(here, ("place",), str.encode)
    )


def test_service_name_and_participants_take_precedence_over_path() -> None:
    def explain(theirs: ServiceIdentity, here: ServiceIdentity, *formerly: str) -> str:
        return explain_foreign(theirs, LocalProgram(here, ("place",), lambda _: None, formerly))

    one, other = (
        ServiceIdentity("", "main", "/app/main.py", participants)
        for participants in PARTICIPANT_SETS
    )
    assert explain(one, other) == "it has other participants: events, orders"
    assert explain(one, other, "/app/main.py") == ""
    assert (
        explain(one, ServiceIdentity("", "main", "/app/main.py", (*PARTICIPANT_SETS[0], "audit")))
        == ""
    )
    billing = ServiceIdentity("billing", "a", "/a.py", PARTICIPANT_SETS[0])
    assert explain(billing, ServiceIdentity("billing", "b", "/b.py", PARTICIPANT_SETS[1])) == ""
    assert (
        explain(billing, ServiceIdentity("stock", "a", "/a.py", PARTICIPANT_SETS[0]))
        == "it has another name"
    )
    assert (
        explain(billing, ServiceIdentity("stock", "a", "/a.py", PARTICIPANT_SETS[0]), "billing")
        == ""
    )
    assert explain(ServiceIdentity("", "a", "/a.py", PARTICIPANT_SETS[0]), billing) == "", (
        "it has got its name since"
    )


async def test_named_services_are_isolated(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(scanner, "FOREIGN_WARNING_DELAY", 0)
    log = "memory:two-services"
    billing, stock = Shop(log, "billing"), Shop(log, "stock")
    stock.stock.store = billing.stock.store
    billing.held["charge"] = asyncio.Event()  # never set
    async with billing.coordinator, stock.coordinator:
        await billing.place_order.with_id("order-42").start(Order("ada"))
        await until(lambda: "charge" in billing.did)
        billing.sagas._runtime.abort(TransactionError("as a process that is killed"))
    async with stock.coordinator:
        await until(lambda: "waits for its own service, billing" in caplog.text)
        assert stock.did == []
        for _ in range(2):
            handle = await stock.place_order.with_id("order-42").start(Order("bob", 3))
            assert handle.id == "order-42"
            assert await handle.result() == "receipt for 4.5 kg"
        async with stock.coordinator.transaction():
            handle = await stock.place_order.with_id("order-42").start(Order("bob", 3))
        assert await handle.result() == "receipt for 4.5 kg"
        assert stock.did == ["reserve", "charge", "ship"], "once"
    replica = Shop(log, "billing")
    replica.stock.store = billing.stock.store
    async with replica.coordinator:
        handle = await replica.place_order.with_id("order-42").start(Order("ada"))
        assert await handle.result() == "receipt for 1.5 kg"
    assert replica.did == ["charge", "ship"]


async def test_legacy_saga_belongs_to_service_with_its_function() -> None:
    shop = Shop("memory:older", "billing")
    async with shop.coordinator:
        engine = shop.sagas._runtime.engine()
        run = RunId(engine.transactions.ids.generate())
        arguments_codec = get_definition(shop.place_order).arguments_codec
        arguments, digest = arguments_codec.encode((Order("ada"),), {})
        body = codec.encode_start(codec.SagaStartRecord(arguments, digest), run=run)
        await engine.journal.start_saga(SagaStart("order-42", run, "place_order", body))
        assert await shop.place_order.with_id("order-42")(Order("ada")) == "receipt for 1.5 kg"
        stored = await engine.journal.find_saga("order-42")
        assert stored is not None and stored.start.run == run and get_service(stored) is None


async def test_id_of_another_unnamed_service_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = "memory:without-names"
    one, other = Shop(log), Shop(log)
    other.stock.store = one.stock.store
    monkeypatch.setattr(
        "syncpoint.saga.core.service._locate_function", lambda _: ("python -c … A", "")
    )
    async with one.coordinator, other.coordinator:
        await one.place_order.with_id("order-42")(Order("ada"))
        monkeypatch.setattr(
            "syncpoint.saga.core.service._locate_function", lambda _: ("python -c … B", "")
        )
        with pytest.raises(TransactionError, match=r"started by python -c … A, and this is .* B"):
            await other.place_order.with_id("order-42")(Order("ada"))
    assert other.did == []
    formerly = Shop(log, "billing", ["python -c … A"])
    formerly.stock.store = one.stock.store
    async with formerly.coordinator:
        assert await formerly.place_order.with_id("order-42")(Order("ada")) == "receipt for 1.5 kg"
    assert formerly.did == []


async def test_redefined_saga_function_is_garbage_collected() -> None:
    shop, defined = Shop(), []

    def define() -> None:
        @shop.sagas.saga
        async def order() -> None: ...

        defined.append(order)

    async with shop.coordinator:
        define()
        await defined[0]()
        first = ref(defined.pop())
        define()
        await defined[0]()
        gc.collect()
        assert first() is None


@pytest.mark.parametrize("name", ["", " ", "a\nb", 7, "x" * 65])
def test_invalid_service_name_is_rejected(name: str) -> None:
    with pytest.raises(ConfigurationError, match="service"):
        Shop(service=name)


def test_damaged_start_record_has_no_service() -> None:
    assert get_service(SagaRun(SagaStart("17", RunId("run"), "place", b"damaged"))) is None


@pytest.mark.parametrize(
    ("file", "spec", "arguments", "program"),
    [
        ("/srv/shop/main.py", "shop.main", "-m shop.main", "shop.main"),
        ("/srv/shop/main.py", "", "shop/main.py --port 2", "main"),
        ("/srv/shop/__main__.py", "__main__", "shop", "shop"),
        (None, "", "-X dev -c text A", "python -c … A (0a2abeb6)"),
        (None, "", "", f"python in {Path.cwd()}"),
    ],
)
def test_program_is_identified_by_its_command_line(
    file: str | None, spec: str, arguments: str, program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def place() -> None: ...

    place.__module__ = "__main__"
    module = ModuleType("__main__")
    module.__file__ = file
    module.__spec__ = ModuleSpec(spec, None) if spec else None
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.setattr(sys, "orig_argv", ["python", *arguments.split()])
    assert _locate_function(place) == (program, file or "")
