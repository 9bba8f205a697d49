"""Mistakes with sagas that both type checkers must find, each marked `# wrong`. Never run."""

from __future__ import annotations

from dataclasses import dataclass

from syncpoint import Coordinator, Sagas, Unknown

sagas = Sagas(Coordinator("memory:", cluster="shop"))


@dataclass
class Order:
    id: str


def services() -> None:
    @sagas.step
    async def reserve(order: Order, count: int = 1) -> str:
        return order.id

    @reserve.compensation  # wrong: a plain step's result may be Unknown
    async def without_unknown(result: str, order: Order, count: int = 1) -> None: ...

    @reserve.compensation  # wrong: it gets another result
    async def of_another(result: Order | Unknown, order: Order, count: int = 1) -> None: ...

    @reserve.compensation  # wrong: it gets the step's arguments too
    async def without_arguments(result: str | Unknown) -> None: ...

    @reserve.compensation  # wrong: the argument has another name
    async def renamed(result: str | Unknown, the_order: Order, count: int = 1) -> None: ...

    @sagas.step(transactional=True)
    async def book(order: Order) -> int:
        return 1

    @book.compensation  # wrong: the argument has another type
    async def unbook(entry: int, order: str) -> None: ...

    @sagas.saga
    async def place(order: Order) -> str:
        await reserve(order.id)  # wrong: an argument's type
        await reserve()  # wrong: an argument is missing
        number: int = await reserve(order)  # wrong: what it returns
        print(sagas.now().hours)  # wrong: a datetime has no such attribute
        return str(number)

    @sagas.saga
    def plain(order: Order) -> str:
        return reserve(order)  # wrong: a coroutine function's step is awaited

    @place.compensation  # wrong: it gets the saga's result
    async def withdraw(result: int, order: Order) -> None: ...

    @plain.compensation  # wrong: it gets the saga's arguments too
    def withdraw_plain(result: str) -> None: ...

    print(withdraw, withdraw_plain)

    async def callers(order: Order) -> None:
        await place("1")  # wrong: an argument's type
        await place.start()  # wrong: an argument is missing
        await place.with_id(1)(order)  # wrong: an id is text
        await plain(order)  # wrong: it returns no awaitable
        handle = await place.with_id("1").start(order)
        text: int = await handle.result()  # wrong: what the saga returns
        await handle.cancel()  # wrong: without a reason
        print(text)

    sagas.step(errors=ValueError)  # wrong: several exceptions, in a tuple
    sagas.step(barrier="accounts")  # wrong: no participant
    sagas.step(retry=True)  # wrong: there is no such option
    sagas.step(1)  # wrong: no function
    print(without_unknown, of_another, without_arguments, renamed, unbook, callers)


async def remote_sagas(order: Order) -> None:
    @sagas.remote("stock")
    async def reserve(order: Order) -> int:
        raise NotImplementedError

    @reserve.compensation  # wrong: it gets another result
    async def undo(result: str, order: Order) -> None: ...

    await reserve("1")  # wrong: an argument's type
    text: str = await reserve(order)  # wrong: what the saga returns
    sagas.remote(reserve)  # wrong: no service
    print(undo, text)
