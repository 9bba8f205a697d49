"""Request fingerprints: when a reused idempotency key is a duplicate, and when a conflict."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any
from unittest.mock import MagicMock
from uuid import UUID, uuid4

import httpx
import msgspec
import pytest
import sqlmodel
import uuid_utils
from aiokafka.structs import ConsumerRecord
from fastapi import Depends, FastAPI, Header, Query, Request
from google.protobuf.wrappers_pb2 import StringValue
from pydantic import BaseModel, Field, SecretStr
from sqlalchemy import ForeignKey, create_engine, event, orm, select
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column
from structlog.stdlib import get_logger

from syncpoint import AlreadyDecided, ConfigurationError, Coordinator, IdempotencyKeyConflict
from syncpoint.coordinator.transaction.fingerprint_codec import (
    CallFingerprint,
    encode_fingerprint,
    name_checksum,
    split_attachment,
)
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Client:
    """Mimics a session or connection: its repr has an address, and it equals no other object."""


class Share(float):
    """Mimics numpy numbers, whose repr contains more than the value."""

    def __repr__(self) -> str:
        return f"Share({float(self)})"


class Currency(Enum):
    EUR = "EUR"
    USD = "USD"


class Order(BaseModel):
    account: str
    amount: Decimal
    currency: Currency = Currency.EUR
    id: UUID = Field(default_factory=uuid4)
    password: SecretStr = SecretStr("hunter2")


class ModelWithExtras(BaseModel, extra="allow"):
    """Model that accepts unknown fields."""


@dataclass
class Transfer:
    amount: float
    client: Client = field(default_factory=Client)
    drawn: str = field(default_factory=lambda: uuid4().hex)
    at: datetime = field(default_factory=lambda: datetime.now(UTC))
    notes: list[str] = field(default_factory=list)


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "person"
    id: Mapped[int] = mapped_column(primary_key=True)
    notes: Mapped[list[Note]] = orm.relationship(backref="user", default_factory=list)


class Note(Base):
    __tablename__ = "note"
    number: Mapped[int] = mapped_column(primary_key=True)
    user_id: Mapped[int] = mapped_column(ForeignKey("person.id"), init=False)
    drawn: Mapped[UUID] = mapped_column(default_factory=uuid4)


class Invoice(sqlmodel.SQLModel, table=True):
    id: UUID = sqlmodel.Field(default_factory=uuid4, primary_key=True)
    amount: int
    currency: str | None = "EUR"
    card: str = ""


class Visit(Base):
    __tablename__ = "visit"
    page: Mapped[str] = mapped_column(primary_key=True)
    at: Mapped[datetime]
    jwt: Mapped[str] = mapped_column(default="")


class Tag(Base, unsafe_hash=True):
    __tablename__ = "tag"
    id: Mapped[int] = mapped_column(primary_key=True)


class Envelope(BaseModel, arbitrary_types_allowed=True):
    content: Any


@dataclass
class Purchase:
    buyer: User
    invoice: Invoice | None = None


def note_of(user: User) -> Note:
    note = Note(1)
    note.user = user
    return note


def saved(row: Any) -> Any:
    orm.make_transient_to_detached(row)
    return row


def by_key(key: str, *_: object, **__: object) -> str:
    return key.strip().lower()


Calls = Callable[..., Any]


def keyed(shop: Coordinator, function: Calls, **how: Any) -> Calls:
    how = {"idempotency_key": by_key, "record_result": True, **how}
    return shop.transactional(function, **how)


@pytest.fixture(params=["memory:", "sqlite"])
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Coordinator]:
    log = f"sqlite:///{tmp_path}/log.db" if request.param == "sqlite" else request.param
    async with Coordinator(log, cluster="shop", participants=[Memory("stock")]) as coordinator:
        yield coordinator


@pytest.mark.parametrize("records", [True, False])
async def test_different_request_under_used_key_is_rejected(
    shop: Coordinator, records: bool
) -> None:
    async def pay(key: str, who: str, amount: int = 5) -> str:
        await asyncio.sleep(0)
        return "paid"

    async def refund(key: str, who: str, amount: int) -> str:
        return "refunded"

    pays, refunds = (keyed(shop, item, record_result=records) for item in (pay, refund))
    first, *others = await asyncio.gather(
        *(pays("key-1", who) for who in ("ann", "bob", "cat")), return_exceptions=True
    )
    assert first == "paid"
    assert [type(item) for item in others] == [IdempotencyKeyConflict] * 2, (
        "who came second waited for it"
    )
    pattern = (
        r'key-1.* pay\(who="ann"\) has .* pay\(who="bob", amount=500\) was not .*who, amount dif'
    )
    with pytest.raises(IdempotencyKeyConflict, match=pattern) as refused:
        await pays("key-1", "bob", amount=500)
    assert refused.value.key == "key-1"
    assert isinstance(refused.value.__cause__, AlreadyDecided)
    with pytest.raises(IdempotencyKeyConflict, match=r"another function, pay\(who=\"ann\"\)"):
        await refunds("key-1", "ann", 5)
    with pytest.raises(AlreadyDecided) as decided:  # a block has no arguments
        async with shop.transaction(key="key-1"):
            pass
    assert decided.value.attachment.rstrip() == (b'"paid"' if records else b"")
    for repeat in pays("key-1", "ann"), pays(" KEY-1", amount=5.0, who="ann"):
        if records:
            assert await repeat == "paid"
        else:
            with pytest.raises(AlreadyDecided):
                await repeat


def record(value: bytes = b"5", offset: int = 1, timestamp: int = 1) -> ConsumerRecord[Any, Any]:
    return ConsumerRecord("paid", 0, offset, timestamp, 0, b"ann", value, None, 3, 1, ())


EQUAL_ARGUMENTS = {
    "numbers": (5, Decimal("5.00")),
    "fractions": (0.5, Decimal("0.50")),
    "sets": ({"a", "b", "c"}, {"c", "b", "a"}),
    "dicts": ({"a": 1, "b": [2.5]}, {"b": [2.5], "a": 1}),
    "frozen dicts": (frozendict(a=1, b=2), frozendict(b=2, a=1)),
    "keys": ({1: "a", 2: "b"}, {2: "b", 1: "a"}),
    "zones": (
        datetime(2026, 1, 1, 12, tzinfo=UTC),
        datetime(2026, 1, 1, 13, tzinfo=timezone(timedelta(hours=1))),
    ),
    "models": (
        Order(account="ann", amount=Decimal(5)),
        Order(account="ann", amount=Decimal("5.0"), currency=Currency.EUR),
    ),
    "drawn fields": (Transfer(5), Transfer(5.0, notes=[])),
    "clients": (Client(), Client()),
    "clients inside": ([1, Client()], [1, Client()]),
    "callables": (lambda: 1, lambda: 2),
    "saved rows": (saved(User(id=1)), saved(User(id=1))),
    "sets of saved rows": (
        {saved(Tag(id=1)), saved(Tag(id=2))},
        {saved(Tag(id=2)), saved(Tag(id=1))},
    ),
    "a saved and an unsaved row": (saved(User(id=1)), User(id=2)),
    "unsaved rows": (User(id=1, notes=[Note(1)]), User(id=1, notes=[Note(1)])),
    "SQLModel rows": (Invoice(amount=5), Invoice(amount=5, currency="EUR")),
    "messages of Kafka": (record(offset=1, timestamp=1), record(offset=2, timestamp=2)),
    "messages of a queue": (
        {"MessageId": "1", "Body": "{}", "ReceiptHandle": "a"},
        {"MessageId": "1", "Body": "{}", "ReceiptHandle": "b"},
    ),
    "loggers": (get_logger().bind(request="1"), get_logger().bind(request="2")),
    "mocks": (MagicMock(), MagicMock()),
    "half of a character": ("\ud800", "\ud800"),
    "nothing, or a client": (None, Client()),
}
DIFFERENT_ARGUMENTS = {
    "numbers": (5, 5.01),
    "large numbers": (10**40, 10**40 + 1),
    "long texts": ("a" * 500, "a" * 499 + "b"),
    "numbers of other libraries": (Share(0.5), Share(0.25)),
    "ids of other libraries": (uuid_utils.UUID(int=1), uuid_utils.UUID(int=2)),
    "addresses": (httpx.URL("http://a/1"), httpx.URL("http://a/2")),
    "objects with an equality": (SimpleNamespace(amount=5), SimpleNamespace(amount=6)),
    "Protocol Buffers": (StringValue(value="a"), StringValue(value="b")),
    "messages of Kafka": (record(b"5"), record(b"6")),
    "more fields": (ModelWithExtras(color="red"), ModelWithExtras(color="blue")),
    "dates": (date(2026, 1, 1), date(2026, 1, 2)),
    "bytes": (b"\x00", b"\x01"),
    "lists": (["a", "b"], ["b", "a"]),
    "models": (
        Order(account="ann", amount=Decimal(5)),
        Order(account="ann", amount=Decimal(5), currency=Currency.USD),
    ),
    "dataclasses": (Transfer(5), Transfer(5, notes=["x"])),
    "saved rows": (saved(User(id=1)), saved(User(id=2))),
    "saved rows of two models": (saved(User(id=1)), saved(Tag(id=1))),
    "saved SQLModel rows": (saved(Invoice(amount=5)), saved(Invoice(amount=5))),
    "saved rows in a list": ([[saved(User(id=1))]], [[saved(User(id=2))]]),
    "saved rows in a set": ({saved(Tag(id=1))}, {saved(Tag(id=2))}),
    "saved rows as keys": ({saved(Tag(id=1)): 5}, {saved(Tag(id=2)): 5}),
    "swapped rows": (
        {"from": saved(User(id=1)), "to": saved(User(id=2))},
        {"from": saved(User(id=2)), "to": saved(User(id=1))},
    ),
    "saved rows in a model": (
        Envelope(content=saved(User(id=1))),
        Envelope(content=saved(User(id=2))),
    ),
    "saved rows beside unsaved ones": (
        Purchase(saved(User(id=1)), Invoice(amount=5)),
        Purchase(saved(User(id=2)), Invoice(amount=5)),
    ),
    "saved rows of unsaved ones": (note_of(saved(User(id=1))), note_of(saved(User(id=2)))),
    "unsaved rows": ({"users": [User(id=1)]}, {"users": [User(id=2)]}),
    "related rows": (User(id=1, notes=[Note(1)]), User(id=1, notes=[Note(2)])),
    "SQLModel rows": (Invoice(amount=5), Invoice(amount=500)),
    "ids that were sent": (Invoice(amount=5, id=UUID(int=1)), Invoice(amount=5, id=UUID(int=2))),
    "nulls that were sent": (Invoice(amount=5), Invoice(amount=5, currency=None)),
    "secrets in rows": (Invoice(amount=5, card="hunter2"), Invoice(amount=5, card="hunter3")),
    "secrets": ({"password": "hunter2"}, {"password": "hunter3"}),
    "headers": ({"Authorization": "Bearer hunter2"}, {"Authorization": "Bearer hunter3"}),
    "passwords in addresses": ("http://ann:hunter2@a/1", "http://ann:hunter2@a/2"),
    "nothing": (None, 5),
}


@pytest.mark.parametrize("name", list(EQUAL_ARGUMENTS))
async def test_equal_arguments_are_duplicate(shop: Coordinator, name: str) -> None:
    async def work(key: str, value: Any) -> int:
        return 7

    works = keyed(shop, work)
    for value in (*EQUAL_ARGUMENTS[name], EQUAL_ARGUMENTS[name][0]):
        assert await works("a", value) == 7


@pytest.mark.parametrize("name", list(DIFFERENT_ARGUMENTS))
async def test_different_arguments_are_conflict(shop: Coordinator, name: str) -> None:
    async def work(key: str, value: Any) -> int:
        return 7

    works, (former, later) = keyed(shop, work), DIFFERENT_ARGUMENTS[name]
    assert await works("a", former) == await works("b", later) == 7
    for key, value in ("a", later), ("b", former):
        with pytest.raises(IdempotencyKeyConflict, match="here value differs") as refused:
            await works(key, value)
        assert "hunter" not in str(refused.value)


async def test_unsaved_row_that_the_function_changes_is_duplicate(shop: Coordinator) -> None:
    async def work(key: str, invoice: Invoice) -> int:
        invoice.amount += 1
        return invoice.amount

    works, invoice = keyed(shop, work), Invoice(amount=5)
    for value in invoice, invoice, Invoice(amount=5):
        assert await works("a", value) == 6
    with pytest.raises(IdempotencyKeyConflict, match=r'"amount":5.*"amount":6'):
        await works("a", Invoice(amount=6))


async def test_object_that_the_function_saves_is_duplicate(shop: Coordinator) -> None:
    async def work(key: str, purchase: Purchase) -> int:
        saved(purchase.invoice)
        return purchase.buyer.id

    works, purchase = keyed(shop, work), Purchase(saved(User(id=1)), Invoice(amount=5))
    assert await works("a", purchase) == await works("a", purchase) == 1
    with pytest.raises(IdempotencyKeyConflict, match="here purchase differs"):
        await works("a", Purchase(saved(User(id=2)), purchase.invoice))


async def test_expired_and_detached_rows_are_compared_without_query(shop: Coordinator) -> None:
    async def work(key: str, user: User) -> int:
        return 7

    works, statements = keyed(shop, work), []
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        ann, bob = User(id=1), User(id=2)
        session.add_all([ann, bob])
        session.commit()
        event.listen(engine, "before_cursor_execute", lambda *details: statements.append(details))
        assert await works("a", ann) == 7
    assert await works("a", ann) == 7
    with pytest.raises(IdempotencyKeyConflict, match="here user differs"):
        await works("a", bob)
    assert not statements
    engine.dispose()


async def test_rows_in_result_row_are_compared(shop: Coordinator) -> None:
    async def work(key: str, result: Any) -> int:
        return result.User.id

    works = keyed(shop, work)
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add_all([User(id=1), User(id=2)])
        ann, bob = session.execute(select(User).order_by(User.id))
        assert await works("a", ann) == await works("a", ann) == 1
        with pytest.raises(IdempotencyKeyConflict, match="here result differs"):
            await works("a", bob)
    engine.dispose()


async def test_row_of_dependency_is_compared_unless_excluded(shop: Coordinator) -> None:
    def current_user(user: int = 0) -> User | None:
        return saved(User(id=user)) if user else None

    def recent_tags() -> list[Tag]:
        return [saved(Tag(id=uuid4().int))]

    user = Depends(current_user)
    tags = Depends(recent_tags)

    async def pay(key: str, user: Any = user, tags: Any = tags):
        return user.id

    app = FastAPI()
    app.post("/compared")(keyed(shop, pay))
    app.post("/excluded")(keyed(shop, pay, not_compared=["user"]))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://a") as client:
        for path in "/compared?key=a&user=1", "/excluded?key=b&user=1", "/excluded?key=b&user=2":
            assert [(await client.post(path)).json() for _ in range(2)] == [1, 1]
        for path in "/compared?key=a&user=2", "/compared?key=a":
            with pytest.raises(IdempotencyKeyConflict, match="here user differs"):
                await client.post(path)


async def test_row_is_compared_as_self(shop: Coordinator) -> None:
    async def close(self: User, key: str) -> int:
        return self.id

    closes = keyed(shop, close, idempotency_key=lambda self, key: key)
    assert await closes(saved(User(id=1)), "a") == await closes(saved(User(id=1)), "a") == 1
    with pytest.raises(IdempotencyKeyConflict, match="here self differs"):
        await closes(saved(User(id=2)), "a")


@pytest.mark.parametrize("rows", [1, 5])  # the text of five is stored as a digest
async def test_current_time_in_unsaved_rows_is_ignored(shop: Coordinator, rows: int) -> None:
    async def work(key: str, visits: list[Visit]) -> int:
        return 7

    def visit(page: str, age: int) -> list[Visit]:
        at = datetime.now(UTC) - timedelta(seconds=age)
        return [Visit(page, at, jwt="hunter2") for _ in range(rows)]

    works = keyed(shop, work)
    assert await works("a", visit("home", 1)) == await works("a", visit("home", 0)) == 7
    for other in visit("cart", 0), visit("home", 3600):
        with pytest.raises(IdempotencyKeyConflict) as refused:
            await works("a", other)
        assert "hunter" not in repr(refused.value.__cause__.asked)


async def test_fingerprint_survives_function_changes(shop: Coordinator) -> None:
    def version(function: Calls, **how: Any) -> Calls:
        function.__qualname__ = "pay"
        return keyed(shop, function, **how)

    async def first(key: str, who: str, amount: int) -> None: ...
    async def grown(key: str, who: str, amount: int, currency: str = "EUR") -> None: ...
    async def renamed(key: str, person: str, amount: int) -> None: ...
    async def renamed_and_more(key: str, country: str, person: str, amount: int) -> None: ...
    async def shrunk(key: str, who: str) -> None: ...
    async def asks_more(key: str, who: str, amount: int, *, country: str) -> None: ...
    async def any_number(key: str, **what: Any) -> None: ...
    async def with_defaults(key: str, who: str = "ann", amount: int = 5) -> None: ...

    await version(first)("a", "ann", 5)
    await version(grown)("a", "ann", 5, "EUR")
    await version(renamed)("a", "ann", 5)
    await version(renamed_and_more)("a", "DE", "ann", 5)
    await version(shrunk)("a", "ann")
    await version(asks_more)("a", "ann", 5, country="DE")
    await version(with_defaults)("a", "ann", 5)
    await version(with_defaults)("a")
    await version(asks_more, not_compared=["amount"])("a", "ann", 6, country="DE")
    await version(any_number)("b")
    for function, arguments in (
        (grown, {"who": "ann", "amount": 5, "currency": "USD"}),
        (grown, {"who": "ann", "amount": 5, "currency": ""}),
        (grown, {"who": "ann", "amount": 5, "currency": None}),
        (renamed, {"person": "bob", "amount": 5}),
        (shrunk, {"who": "bob"}),
        (asks_more, {"who": "ann", "amount": 6, "country": "DE"}),
        (with_defaults, {"amount": 6}),
    ):
        with pytest.raises(IdempotencyKeyConflict):
            await version(function)("a", **arguments)
    with pytest.raises(IdempotencyKeyConflict):
        await version(any_number)("b", who="ann")


async def test_callee_is_not_compared(shop: Coordinator) -> None:
    @dataclass
    class Account:
        balance: int

        @shop.transactional(idempotency_key=lambda _, key, *__: key, record_result=True)
        async def draw(self, key: str, amount: int) -> int:
            self.balance -= amount
            return self.balance

    account = Account(10)
    assert await account.draw("a", 3) == await account.draw("a", 3) == 7
    with pytest.raises(IdempotencyKeyConflict):
        await account.draw("a", 4)

    async def pay(who: str, key: str) -> int:
        return 7

    def by_last(*given: str, **_: str) -> str:
        return given[-1]

    ann, bob = (
        keyed(shop, functools.partial(pay, who), idempotency_key=by_last) for who in ("ann", "bob")
    )
    assert await ann("b") == await ann("b") == 7
    with pytest.raises(IdempotencyKeyConflict):
        await bob("b")


@pytest.mark.parametrize(
    "clock",
    [
        datetime.now,
        lambda: datetime.now(UTC),
        lambda: datetime.now().isoformat(),
        time.time,
        lambda: {"amount": 5, "sent": [time.time()]},
    ],
    ids=["local", "aware", "text", "seconds", "inside"],
)
async def test_timestamps_may_differ_between_duplicates(
    shop: Coordinator, clock: Callable[[], Any]
) -> None:
    async def pay(key: str, sent_at: Any) -> int:
        return 7

    pays, first = keyed(shop, pay), clock()
    for sent_at in first, clock(), first:
        assert await pays("a", sent_at) == 7
    for another in datetime.now() + timedelta(hours=1), {"amount": 6, "sent": [time.time()]}:
        with pytest.raises(IdempotencyKeyConflict):
            await pays("a", another)


async def test_parameters_can_be_excluded(shop: Coordinator) -> None:
    async def pay(key: str, amount: int, sent_at: datetime) -> int:
        return amount

    pays = keyed(shop, pay, not_compared=["sent_at"])
    assert await pays("a", 5, datetime.now()) == await pays("a", 5, datetime(2026, 1, 1)) == 5
    for wrong, message in (
        ({"not_compared": ["send_at"]}, r"pay\(\) has no parameter 'send_at'.*'sent_at'\?"),
        ({"not_compared": "sent_at"}, "give a list"),
        ({"not_compared": ["a"], "idempotency_key": None, "record_result": False}, "give a key"),
    ):
        with pytest.raises(ConfigurationError, match=message):
            keyed(shop, pay, **wrong)


async def test_framework_injected_arguments_are_ignored(shop: Coordinator) -> None:
    app = FastAPI()

    @app.post("/payments")
    @shop.transactional(idempotency_key=lambda key, **_: key, record_result=True)
    async def pay(
        order: Order,
        request: Request,
        key: Annotated[str, Header()],
        drawn: Annotated[str, Depends(lambda: uuid4().hex)],
        client: Client = Depends(Client),  # noqa: B008
        trace: str = Header(""),
        times: int = Query(1),
    ) -> str:
        return f"{order.account} paid"

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://a") as http:

        async def paid(account: str, trace: str, **asked: int) -> str:
            headers = {"key": "a", "trace": trace}
            body = {"account": account, "amount": 5}
            response = await http.post("/payments", json=body, headers=headers, params=asked)
            return response.text

        assert await paid("ann", "1") == await paid("ann", "2", times=1) == '"ann paid"'
        with pytest.raises(IdempotencyKeyConflict):
            await paid("bob", "1")
        with pytest.raises(IdempotencyKeyConflict):
            await paid("ann", "1", times=2)


def test_fingerprint_is_stored_after_any_attachment() -> None:
    requested = CallFingerprint("pay()", {"who": '"ann"', "amount": "5"})
    for attachment in b"", b'"paid"', b'"paid"' + b" \t" * 16, b"\x00 \n", b" " * 100:
        assert split_attachment(attachment) == (attachment, None, None), "as 0.1.0 wrote it"
        assert split_attachment(attachment + encode_fingerprint(requested)) == (
            attachment,
            requested,
            None,
        )
    assert msgspec.json.decode(b"7" + encode_fingerprint(requested)) == 7, (
        "as programs of before read it"
    )
    assert encode_fingerprint(CallFingerprint("pay()", {"who": "a" * 70_000})) == b""


def test_stored_fingerprint_with_separate_masked_arguments_is_read() -> None:
    data = b"\xc1\x97\xa5pay()\x81\xa6amount\xa15\x80\x80"
    data += b'\x81\xa8password\xa9"\xe2\x80\xa69266"\x90\x80'
    framed = data + len(data).to_bytes(2, "big")
    suffix = bytes(b" \t\n\r"[byte >> shift & 3] for byte in framed for shift in (6, 4, 2, 0))
    requested = CallFingerprint("pay()", {"amount": "5", "password": '"hunter2"'})
    stored = split_attachment(b"7" + suffix + name_checksum("pay()"))
    assert stored.fingerprint == CallFingerprint("pay()", {"amount": "5", "password": '"…9266"'})
    assert stored == split_attachment(b"7" + encode_fingerprint(requested))
