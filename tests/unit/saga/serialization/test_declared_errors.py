"""A saga function reads a declared error as it was raised, or is parked."""

from __future__ import annotations

import asyncio
import enum
import io
import json
import logging
import pickle
import re
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Any

import aiohttp
import httpx
import pydantic
import pytest
import requests
from aiohttp import web
from aiohttp.test_utils import TestServer
from django.utils.functional import SimpleLazyObject
from pydantic_core import PydanticCustomError

from syncpoint import (
    ConfigurationError,
    Coordinator,
    SagaCompensated,
    Sagas,
    StepFailed,
    TransactionError,
)
from syncpoint.saga.core.events import FunctionRaised, FunctionReturned
from syncpoint.saga.core.model import DeclaredError
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec
from syncpoint.saga.serialization.values import MAX_VALUE_BYTES
from tests.support.saga.manual_run import ManualRun, new_sagas

SECRET = "hunter2-hunter2"
BODY = {"error": {"code": "unknown_customer", "fields": ["id"]}}
logger = logging.getLogger(__name__)


class Reason(enum.Enum):
    FRAUD = "fraud"


class Code(enum.IntEnum):
    LIMIT = 7


class Level(str, enum.Enum):  # noqa: UP042
    HIGH = "high"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass
class Order:
    id: str
    total: int


class Refused(Exception):
    def __init__(self, *args: object, **attributes: object) -> None:
        super().__init__(*args)
        vars(self).update(attributes)


def encode(error: Exception) -> bytes:
    return DeclaredErrorCodec([type(error)], "call()").encode(error)


def run_saga(
    classes: tuple[type[Exception], ...], data: bytes, handle: Callable[[Any], object]
) -> ManualRun:
    """Deliver a stored error to a saga that passes it to `handle`, and hides that one's errors."""
    sagas = new_sagas()

    @sagas.step(harmless=True, errors=classes)
    async def call() -> None: ...

    @sagas.step(harmless=True)
    async def report(value: Any) -> None: ...

    @sagas.saga(undeclared_errors="compensate")
    async def order() -> Any:
        try:
            await call()
        except Exception as error:
            try:
                result = handle(error)
                return await report(result[1]) if handle is pass_to_step else result
            except TransactionError, AttributeError, TypeError:
                return "hidden"

    run = ManualRun(sagas, order)
    run.answer(next(iter(run.open)), DeclaredError(data))
    return run


def pass_to_step(error: Any) -> object:
    return None, error.value


def read_in_saga(error: Exception, read: Callable[[Any], object]) -> object:
    seen = []
    run = run_saga((type(error),), encode(error), lambda copy: seen.append(read(copy)))
    assert isinstance(run.outcome, FunctionReturned)
    assert seen, "the saga function failed"
    return seen[0]


def assert_intact(error: Exception, read: Callable[[Any], object]) -> None:
    """Check the saga function's copy, and the one that its caller gets after it is raised again."""
    assert read_in_saga(error, read) == read(error)

    def reraise(copy: Exception) -> None:
        raise copy

    outcome = run_saga((type(error),), encode(error), reraise).outcome
    assert isinstance(outcome, FunctionRaised) and not outcome.parks
    cause = DeclaredErrorCodec([type(error)], "call()").decode(outcome.cause.value)
    assert (type(cause), read(cause)) == (type(error), read(error))


def raise_httpx(**content: Any) -> Exception:
    url = "https://loyalty.example/customers/ada"
    request = httpx.Request("POST", url, headers={"X-Key": SECRET}, content=SECRET)
    headers = {"Retry-After": "3", "Set-Cookie": f"session={SECRET}"}
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(404, request=request, headers=headers, **content).raise_for_status()
    return raised.value


@pytest.fixture
async def url() -> Any:
    async def refuse(request: web.Request) -> web.Response:
        headers = {"Retry-After": "3", "Set-Cookie": f"session={SECRET}"}
        return web.json_response(BODY, status=404, headers=headers)

    app = web.Application()
    app.router.add_get("/", refuse)
    async with TestServer(app) as server:
        yield str(server.make_url("/"))


def read_response(error: Any) -> object:
    response = error.response
    return (
        *(str(error), response.status_code, bool(response), response.json(), response.text),
        *(response.content, response.headers["retry-after"], response.headers.get("Location")),
        *("RETRY-AFTER" in response.headers, f"{response.url}", error.request.method),
        *(isinstance(response, httpx.Response), getattr(response, "status", None)),
    )


def test_httpx_error_keeps_its_response() -> None:
    error = raise_httpx(json=BODY)
    assert_intact(error, read_response)
    assert_intact(error, lambda e: (e.response.is_client_error, e.request.url.path))
    assert SECRET.encode() not in encode(error)


async def test_requests_error_keeps_its_response(url: str) -> None:
    response = await asyncio.to_thread(requests.get, url, headers={"X-Key": SECRET})
    with pytest.raises(requests.HTTPError) as raised:
        response.raise_for_status()
    assert_intact(raised.value, read_response)
    assert SECRET.encode() not in encode(raised.value)


def test_streamed_body_is_not_read() -> None:
    response = requests.Response()
    response.status_code = 404
    response.raw = io.BytesIO(b"endless")
    assert_intact(requests.HTTPError(response=response), lambda e: e.response.status_code)
    assert response.raw.tell() == 0


async def test_aiohttp_error_keeps_its_status_and_headers(url: str) -> None:
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        with pytest.raises(aiohttp.ClientResponseError) as raised:
            await session.get(url, headers={"Authorization": f"Key {SECRET}", "X-Shop": SECRET})
    assert_intact(
        raised.value,
        lambda e: (str(e), e.status, e.headers["retry-after"], e.request_info.method, e.history),
    )
    assert SECRET.encode() not in encode(raised.value)


def test_body_that_is_not_json_raises_as_the_original() -> None:
    def read(error: Any) -> object:
        try:
            return error.response.json()
        except json.JSONDecodeError as invalid:
            return str(invalid), error.response.text

    assert_intact(raise_httpx(html="<p>Not found</p>"), read)


@pytest.mark.parametrize(
    ("body", "read", "name"),
    [
        ({"token": SECRET}, lambda r: r.json()["token"] == "", r"json\(\)\['token'\]"),
        ({"token": SECRET, "hint": f"not {SECRET}"}, lambda r: "not" in r.text, "text"),
        ({"page": "x" * MAX_VALUE_BYTES}, lambda r: r.json().get("code"), r"json\(\).get"),
        ({}, lambda r: r.headers["set-cookie"] == "", r"headers\['set-cookie'\]"),
        ({}, lambda r: hasattr(r, "elapsed"), "elapsed"),
        ({}, lambda r: getattr(r.request, "headers", None), "request.headers"),
    ],
)
def test_secret_or_large_content_parks(body: Any, read: Callable[[Any], object], name: str) -> None:
    error = raise_httpx(json=body)
    assert SECRET.encode() not in encode(error)
    assert_intact(error, lambda e: e.response.status_code)
    with pytest.raises(TransactionError, match=rf"HTTPStatusError.response.{name} was used"):
        read_in_saga(error, lambda e: read(e.response))


@pytest.mark.parametrize(
    "value",
    [
        *(Reason.FRAUD, Code.LIMIT, Level.HIGH, Access.READ | Access.WRITE, Order),
        *([Code.LIMIT], {"codes": (Reason.FRAUD, Decimal("0.5"))}, {Code.LIMIT: 1}, {Level.HIGH}),
        (Reason.FRAUD, 2**70, 1.0),
    ],
    ids=repr,
)
def test_enum_needs_no_annotation(value: object) -> None:
    assert_intact(Refused(value, value=value), lambda e: (e.value, repr(e.value), str(e)))


def test_nested_errors_are_rebuilt() -> None:
    group = ExceptionGroup("both", [Refused(reason=Reason.FRAUD), KeyError("sku")])
    assert_intact(Refused(value=group), lambda e: (repr(e.value), e.value.exceptions[0].reason))


def test_django_errors_keep_their_messages_and_codes() -> None:
    subprocess.run([sys.executable, Path(__file__).with_name("django_errors.py")], check=True)


class Customer(pydantic.BaseModel):
    name: str
    age: int = pydantic.Field(gt=0)
    password: str = pydantic.Field("", min_length=99)
    city: str = ""
    plan: str = ""

    @pydantic.field_validator("city")
    @classmethod
    def check_city(cls, city: str) -> str:
        raise ValueError("unknown city")

    @pydantic.field_validator("plan")
    @classmethod
    def check_plan(cls, plan: str) -> str:
        raise PydanticCustomError("no_plan", "no plan {plan}", {"plan": plan})


def test_pydantic_error_keeps_its_lines() -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        Customer.model_validate({"age": 0, "city": "Atlantis", "plan": "gold"})
    assert_intact(raised.value, lambda e: (str(e), e.json(), e.error_count(), e.title))


@pytest.mark.parametrize("city", [threading.Lock(), "x" * MAX_VALUE_BYTES], ids=type)
def test_pydantic_error_omits_secret_and_unrecordable_inputs(city: object) -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        Customer.model_validate({"password": SECRET, "city": city})
    assert SECRET.encode() not in encode(raised.value)
    assert_intact(raised.value, lambda e: (e.errors()[2]["loc"], [x["msg"] for x in e.errors()]))
    assert "4 validation errors" in str(read_in_saga(raised.value, str))


def match_class(error: Any) -> object:
    match error.value:
        case int():
            return 1
    return 0


USES: dict[str, Callable[[Any], object]] = {
    "equality": lambda e: e.value == 1,
    "inequality": lambda e: "a" != e.value,  # noqa: SIM300
    "order": lambda e: e.value < 1,
    "truth": lambda e: not e.value,
    "member": lambda e: e.value in (1, 2),
    "container": lambda e: 1 in e.value,
    "hash": lambda e: {1: 2}.get(e.value),
    "format": lambda e: f"{e.value}",
    "str": lambda e: str(e.value),
    "repr": lambda e: repr(e.value),
    "getattr": lambda e: getattr(e, "value", None) or 1,
    "inner getattr": lambda e: getattr(e.value, "locked", None),
    "hasattr": lambda e: hasattr(e.value, "locked"),
    "item": lambda e: e.value[0],
    "call": lambda e: e.value(),
    "sum": lambda e: 1 + e.value,
    "match": match_class,
    "json": lambda e: json.dumps(e.value),
    "result": lambda e: e.value,
    "argument": pass_to_step,
}


@pytest.mark.parametrize("use", USES)
def test_use_of_unrecorded_value_parks_even_if_caught(use: str) -> None:
    with pytest.raises(TransactionError, match=r"Refused\.value\S* was used, but was not recorded"):
        run_saga((Refused,), encode(Refused(value=threading.Lock())), USES[use])


@pytest.mark.parametrize("use", ["equality", "inner getattr", "result", "argument"])
def test_use_of_a_whole_partly_recorded_object_parks(use: str) -> None:
    with pytest.raises(TransactionError, match=r"Refused\.value\S* was used"):
        run_saga((Refused,), encode(Refused(value=Order("42", 5))), USES[use])


def test_type_error_of_built_in_code_parks() -> None:
    sagas = new_sagas()

    @sagas.step(harmless=True, errors=(Refused,))
    async def call() -> None: ...

    @sagas.saga(undeclared_errors="compensate")
    async def order() -> None:
        try:
            await call()
        except Refused as error:
            re.search("x", vars(error)["value"])

    with pytest.raises(TransactionError, match=r"Refused\.value was used"):
        ManualRun(sagas, order).declared("call", Refused(value="x" * MAX_VALUE_BYTES))


def test_unrecorded_attribute_is_not_reported_as_absent() -> None:
    error = Refused(value=threading.Lock())
    assert_intact(error, lambda e: (hasattr(e, "value"), hasattr(e, "other"), e.value is None))


def test_lazy_object_that_raises_is_not_recorded() -> None:
    error = Refused(code=7, user=SimpleLazyObject(lambda: 1 / 0))
    assert_intact(error, lambda e: e.code)


def test_error_with_headers_is_masked_like_a_response() -> None:
    body = {"code": "declined", "client_secret": SECRET}
    error = Refused("no", headers={}, http_body=json.dumps(body), json_body=body)
    assert_intact(error, lambda e: e.json_body["code"])
    assert SECRET.encode() not in encode(error)
    assert_intact(Refused(token=SECRET), lambda e: e.token)


class Keyed(Exception):
    def __new__(cls, message: str, key: str) -> Keyed:
        return super().__new__(cls)

    def __init__(self, message: str, key: str) -> None:
        super().__init__(message)
        self.key = key


@pytest.mark.parametrize("cls", [Keyed, pydantic.ValidationError])
def test_error_that_an_earlier_release_did_not_rebuild_replays_as_before(cls: Any) -> None:
    data = json.dumps({"error": cls.__name__, "args": ["no"], "fields": {}}).encode()
    assert get_caught_class((cls,), data) is StepFailed


def test_error_with_its_own_constructor_is_rebuilt() -> None:
    assert_intact(Keyed("no", "a"), lambda e: (str(e), e.key))


def test_oversized_attribute_does_not_take_the_others_with_it() -> None:
    error = Refused(code=7, value="x" * MAX_VALUE_BYTES)
    assert len(encode(error)) < MAX_VALUE_BYTES
    assert_intact(error, lambda e: e.code)
    with pytest.raises(TransactionError, match=r"Refused\.value was used"):
        read_in_saga(error, USES["getattr"])


class Described(Refused):
    def __str__(self) -> str:
        return f"{self.order.total} refused by {self.lock}"  # type: ignore[attr-defined]


@pytest.mark.parametrize("cls", [Refused, Described])
def test_logging_and_raising_again_do_not_park(
    cls: type[Refused], caplog: pytest.LogCaptureFixture
) -> None:
    lock = threading.Lock()
    error = cls("no", lock, lock=lock, order=Order("42", 5))

    def log(copy: Any) -> object:
        logger.warning("%s %r %s", copy, copy, copy.lock, exc_info=copy)
        logger.warning("%s", copy.lock)
        return f"{copy}", repr(copy), traceback.format_exception_only(copy)

    assert_intact(error, log)
    assert set(caplog.messages) == {f"{error} {error!r} {lock}", str(lock)}


def test_cause_outside_a_saga_prints_and_rejects_other_uses() -> None:
    lock = threading.Lock()
    cause: Any = DeclaredErrorCodec([Refused], "call()").decode(encode(Refused(value=lock)))
    assert f"{pickle.loads(pickle.dumps(cause)).value}" == str(lock)
    with pytest.raises(ConfigurationError, match=r"Refused\.value was used"):
        USES["equality"](cause)


def test_child_failure_keeps_its_cause() -> None:
    codecs = {"call": DeclaredErrorCodec([httpx.HTTPStatusError], "call()")}
    codec = DeclaredErrorCodec([SagaCompensated], "child", lambda: codecs)
    error = SagaCompensated("child-1", "no")
    error.__cause__ = raise_httpx(json=BODY)
    assert read_response(codec.decode(codec.encode(error)).__cause__) == read_response(
        error.__cause__
    )


def test_text_in_an_earlier_journal_replays_as_before() -> None:
    data = (
        b'{"error":"Refused","args":[],"fields":{"value":"Reason.FRAUD"},"kinds":{"value":"text"}}'
    )
    seen: list[object] = []

    def read(error: Any) -> None:
        value = error.value
        seen.extend([f"{value}", bool(value), value == Reason.FRAUD, getattr(value, "name", None)])

    assert isinstance(run_saga((Refused,), data, read).outcome, FunctionReturned)
    assert seen == ["Reason.FRAUD", True, False, None]


@pytest.mark.parametrize(
    "address",
    [
        f"https://ada:{SECRET}@shop.example/",
        *(f"https://shop.example/?{name}={SECRET}" for name in ("api_key", "key", "appid")),
        f"https://shop.example/hooks/{SECRET}x9Lm2Pw4RtQ8",
    ],
)
def test_secret_in_a_url_is_not_recorded(address: str) -> None:
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(404, request=httpx.Request("GET", address)).raise_for_status()
    assert SECRET.encode() not in encode(raised.value)
    assert_intact(raised.value, lambda e: ("404 Not Found" in str(e), e.request.url.host))
    with pytest.raises(TransactionError, match=r"request\.url was used"):
        read_in_saga(raised.value, lambda e: str(e.request.url))


def test_url_in_the_body_of_a_response_stays_readable() -> None:
    body = {"retry_at": "https://shop.example/orders?page=2"}
    request = httpx.Request("GET", f"https://shop.example/orders/7?appid={SECRET}")
    with pytest.raises(httpx.HTTPStatusError) as raised:
        httpx.Response(409, json=body, request=request).raise_for_status()
    assert_intact(raised.value, lambda e: (e.response.json(), e.request.url.path))


def test_response_of_botocore_is_masked() -> None:
    metadata = {"HTTPHeaders": {"set-cookie": SECRET}}
    error = Refused(response={"Error": {"Code": "NoSuchKey"}, "ResponseMetadata": metadata})
    assert_intact(error, lambda e: e.response["Error"]["Code"])
    assert SECRET.encode() not in encode(error)
    assert json.loads(encode(error))["fields"]["response"]["Error"] == {"Code": "NoSuchKey"}


def raise_from_cause() -> Exception:
    error = Refused("no")
    error.__cause__ = KeyError(SECRET)
    return error


@pytest.mark.parametrize(
    "use",
    [lambda c: isinstance(c, KeyError), lambda c: getattr(c, "code", 0), lambda c: c.args, str],
)
def test_use_of_the_cause_parks(use: Callable[[Any], object]) -> None:
    with pytest.raises(TransactionError, match=r"Refused\.__cause__\S* was used"):
        read_in_saga(raise_from_cause(), lambda e: use(e.__cause__))


def test_error_with_a_cause_can_be_logged_and_raised_again() -> None:
    error = raise_from_cause()
    assert SECRET.encode() not in encode(error)
    assert_intact(error, lambda e: (logger.warning("%s", e.__cause__, exc_info=e), str(e)))


def test_missing_enum_parks_since_identity_cannot_be_detected() -> None:
    data = encode(Refused(value=Reason.FRAUD)).replace(b"FRAUD", b"RENAMED")
    with pytest.raises(TransactionError, match=r"Refused\.value is \S+:Reason\.RENAMED"):
        run_saga((Refused,), data, lambda e: e.value is Reason.FRAUD)


def test_class_that_a_factory_makes_for_each_client_is_caught() -> None:
    class ClientError(Exception): ...

    classes = [type("NoSuchKey", (ClientError,), {}) for _ in range(2)]
    for cls in classes:
        data = DeclaredErrorCodec([ClientError], "call()").encode(cls())
        assert issubclass(get_caught_class((ClientError,), data), cls)


def define_error(module: str) -> type[Exception]:
    return type("Error", (Exception,), {"__module__": module})


def get_caught_class(classes: tuple[type[Exception], ...], data: bytes) -> type:
    seen: list[Exception] = []
    run_saga(classes, data, seen.append)
    return type(seen[0])


def test_classes_of_one_name_are_distinguished() -> None:
    classes = define_error("bank"), define_error("stock")
    for cls in classes:
        data = DeclaredErrorCodec(classes, "call()").encode(cls())
        assert get_caught_class(classes, data) is cls
        assert type(DeclaredErrorCodec(classes, "call()").find_refusal(data)) is cls


def test_moved_class_is_found_unless_that_is_a_guess(monkeypatch: pytest.MonkeyPatch) -> None:
    bank, stock, moved, other = map(define_error, ["bank", "stock", "bank.errors", "other"])
    data = DeclaredErrorCodec([bank, stock], "call()").encode(bank())
    assert get_caught_class((stock, moved), data) is moved
    for classes in [(stock,), (moved, other), (KeyError,)]:
        with pytest.raises(TransactionError, match="raised bank:Error, which is not one of its"):
            get_caught_class(classes, data)
    monkeypatch.setitem(sys.modules, "bank", module := ModuleType("bank"))
    vars(module)["Error"] = moved
    assert get_caught_class((other, moved), data) is moved
    with pytest.raises(TransactionError, match="raised bank:Error"):
        get_caught_class((other,), data)


def test_refusal_is_matched_without_shared_code() -> None:
    class Error(Exception):
        reason: Reason

    theirs: Any = enum.Enum("Reason", {"FRAUD": "fraud"}, module="bank")  # type: ignore[misc]
    raised = define_error("bank")()
    vars(raised)["reason"] = theirs.FRAUD
    refusal = DeclaredErrorCodec([Error], "pay").find_refusal(encode(raised))
    assert isinstance(refusal, Error) and refusal.reason is Reason.FRAUD
    ambiguous = DeclaredErrorCodec([define_error("a"), define_error("b")], "pay")
    assert ambiguous.find_refusal(encode(raised)) is None


async def test_saga_handles_a_status_and_its_caller_gets_the_cause() -> None:
    coordinator = Coordinator("memory:", cluster="test")
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True, errors=(httpx.HTTPStatusError,))
    async def get_discount() -> int:
        raise raise_httpx(json=BODY) from KeyError("ada")

    @sagas.saga(undeclared_errors="compensate")
    async def price(attribute: str, expected: int) -> int:
        try:
            return 100 - await get_discount()
        except httpx.HTTPStatusError as error:
            if getattr(error.response, attribute, None) != expected:
                raise
            return 100

    async with coordinator:
        assert await price("status_code", 404) == 100
        with pytest.raises(SagaCompensated) as raised:
            await price("status_code", 410)
        assert read_response(raised.value.__cause__) == read_response(raise_httpx(json=BODY))
        with pytest.raises(TransactionError, match=r"parked, HTTPStatusError\.response\.elapsed"):
            await price("elapsed", 0)
