"""Results returned to duplicate calls under an idempotency key, and which results are rejected."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from datetime import date
from typing import Any
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel

from syncpoint import AlreadyDecided, ConfigurationError, Coordinator, Status, TransactionError
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@dataclass
class Receipt:
    number: int
    lines: list[str]


def by_order(order: str, *_: object) -> str:
    return order


async def test_duplicate_call_returns_first_result(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: str, number: int) -> Receipt:
        await stock.put(order, number)
        return Receipt(number, ["é", '"\n'])

    first = await place("a", 7)
    assert await place("a", 7) == first == Receipt(7, ["é", '"\n'])
    assert stock.committed == {"a": 7}


async def test_none_result_is_recorded(shop: Coordinator) -> None:
    calls = []

    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: str) -> None:
        calls.append(order)

    assert await place("a") is None
    assert await place("a") is None
    assert calls == ["a"]


async def test_key_committed_without_result_has_none_to_return(shop: Coordinator) -> None:
    async with shop.transaction(key="a"):
        pass

    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: str) -> int:
        return 1

    with pytest.raises(AlreadyDecided):
        await place("a")


async def test_unrecordable_result_aborts(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: str, result: Any) -> Any:
        await stock.put(order, 1)
        return result

    for result, message in ((object(), "cannot be recorded"), ("x" * 70_000, "at most")):
        with pytest.raises(TransactionError, match=message):
            await place("a", result)
    assert stock.committed == {}
    assert await place("a", [1, "two"]) == [1, "two"], "the failures had freed the key"


async def test_missing_key_is_not_to_be_converted_to_text(shop: Coordinator) -> None:
    @shop.transactional(idempotency_key=lambda header: header)
    async def place(header: str | None) -> None: ...

    with pytest.raises(ConfigurationError, match="is None: require a key") as raised:
        await place(None)
    assert "str()" not in str(raised.value), "all calls without a key would share the key 'None'"


class Summary(BaseModel):
    number: int


@pytest.mark.parametrize(
    ("returns", "result", "says"),
    [
        (int, "seven", "Expected `int`, got `str`"),
        (Any, Receipt(7, []), "a Receipt would come back as a dict: annotate"),
        (dict, {"lines": [Receipt(7, [])]}, r"a Receipt .* at `\$\['lines'\]\[0\]`"),
        (Summary, Receipt(7, []), r"annotate Receipt, or convert it with Summary\.model_validate"),
        (list[int], (1, 2), "a tuple would come back as a list"),
        ("Unknown", 7, "name 'Unknown' is not defined. Import"),
    ],
)
async def test_result_that_would_not_round_trip_aborts_first_call(
    shop: Coordinator, stock: Memory, returns: Any, result: Any, says: str
) -> None:
    async def place(order: str) -> Any:
        await stock.put(order, 1)
        return result

    place.__annotations__["return"] = returns
    decorated = shop.transactional(place, idempotency_key=by_order, record_result=True)
    with pytest.raises(TransactionError, match=says):
        await decorated("a")
    assert stock.committed == {}


class Balance(BaseModel):
    cents: int
    currency: str = "EUR"


@dataclass(eq=False)
class Ticket:
    number: int


@pytest.mark.parametrize(
    ("returns", "result"),
    [
        (Any, UUID(int=7)),
        (dict, {"lines": [{"at": date(2026, 12, 24)}]}),
        (dict[str, Any], {"lines": (1, 2)}),
        (dict, {7: "seven"}),
        (list, [1.5, float("inf")]),
        (dict, {"lines": [1, None, "two"]}),
        (float, 3),
        (list[Ticket], [Ticket(7)]),
        (str, Status.ABORTED),
    ],
)
async def test_result_that_round_trips_is_recorded(
    shop: Coordinator, returns: Any, result: Any
) -> None:
    async def place(order: str) -> Any:
        return result

    place.__annotations__["return"] = returns
    decorated = shop.transactional(place, idempotency_key=by_order, record_result=True)
    assert await decorated("a") is result
    assert msgspec.json.encode(await decorated("a")) in (msgspec.json.encode(result), b"3.0")


async def charge(order: str) -> int:
    return 30


async def refund(order: str) -> int:
    pytest.fail("it ran")


MARKED = b"30  \t\t \t  \t \t  \t\t\t\t\t\t  \t \t \t \t \t  "


async def test_different_function_is_not_duplicate(shop: Coordinator) -> None:
    keyed = shop.transactional(idempotency_key=by_order, record_result=True)
    assert await keyed(charge)("a") == 30
    with pytest.raises(ConfigurationError, match=r"^refund\(\) .* key 'a', .* another function"):
        await keyed(refund)("a")
    assert await keyed(functools.partial(charge))("a") == 30


async def test_result_encoding_is_readable_by_0_1_0(shop: Coordinator) -> None:
    keyed = shop.transactional(idempotency_key=by_order, record_result=True)
    await keyed(charge)("new")
    with pytest.raises(AlreadyDecided) as repeated:
        async with shop.transaction(key="new"):
            pass
    assert repeated.value.attachment == MARKED
    assert msgspec.json.decode(MARKED, type=int) == 30


async def test_annotations_resolve_in_defining_module(shop: Coordinator) -> None:
    @dataclass
    class Local:
        number: int

    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def place(order: OnlyForTypeCheckers) -> Local:  # noqa: F821
        return Local(7)

    assert await place("a") == await place("a") == Local(7)


async def test_partial_and_callable_object_record_results(shop: Coordinator) -> None:
    async def place(number: int, order: str) -> Receipt:
        return Receipt(number, [order])

    class Place:
        async def __call__(self, order: str) -> Receipt:
            return Receipt(7, [order])

    for key, function in ("a", functools.partial(place, 7)), ("b", Place()):
        decorated = shop.transactional(function, idempotency_key=by_order, record_result=True)
        assert await decorated(key) == await decorated(key) == Receipt(7, [key])


async def test_recorded_result_may_be_a_pydantic_model(shop: Coordinator) -> None:
    amounts = [70, 0]

    @shop.transactional(idempotency_key=by_order, record_result=True)
    async def pay(order: str) -> Balance:
        return Balance(cents=amounts.pop(0))

    await pay("a")
    repeat = await pay("a")
    assert (repeat, repeat.model_fields_set) == (Balance(cents=70), {"cents"})
