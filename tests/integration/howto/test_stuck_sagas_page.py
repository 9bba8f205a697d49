"""The commands of the page on stuck sagas, run in a shell against a live worker."""

from __future__ import annotations

import pytest

from syncpoint import CompensationFailed, Coordinator, SagaCompensated, Sagas, SagaTerminated
from tests.integration.howto.runbook import Section, Shell
from tests.support.waiting import until

pytestmark = pytest.mark.long

ORDER = "order-42"
CONFIG = """\
cluster = "shop"
log = "sqlite:///log.db"

[settings]
failing_attempts = 1
"""


class Declined(Exception):
    """The order is rejected."""


class Shop:
    """A worker in which the `broken` functions fail, and are retried only on request."""

    def __init__(self, directory, *broken, **options):
        (directory / "syncpoint.toml").write_text(CONFIG)
        self.coordinator = Coordinator.from_config(directory / "syncpoint.toml")
        self.sagas = sagas = Sagas(self.coordinator, attempts=5, backoff=3600, **options)
        self.shell = Shell(directory)
        self.shell.names |= {"ID": ORDER, "STEP": "reserve"}
        self.broken = set(broken)
        self.calls = []

        @sagas.step
        async def reserve() -> None:
            self.call("reserve")

        @reserve.compensation
        async def release(result: object) -> None:
            self.call("release")

        @sagas.step(pivot=True)
        async def charge() -> dict[str, str]:
            self.call("charge")
            return {"id": "ch_1"}

        @sagas.saga(errors=(Declined,))
        async def place_order() -> str:
            await reserve()
            if "place_order" in self.broken:
                raise KeyError("price")
            if "release" in broken:
                raise Declined
            return (await charge())["id"]

        self.place_order = place_order

    def call(self, name):
        if name in self.broken:
            raise RuntimeError(f"{name} is broken")
        self.calls.append(name)

    async def start_order(self, state):
        order = await self.place_order.with_id(ORDER).start()
        await until(lambda: self.sagas.list(state=state))
        return order

    async def act(self, heading, verb):
        """Preview a command of the page, and then run it."""
        command = Section("stuck-sagas", heading).command(f"sagas {verb}")
        assert "nothing was changed" in await self.shell.run(f"{command} --dry-run")
        await self.shell.run(command)


async def test_failing_pivot_is_listed_and_can_be_retried_but_not_cancelled(tmp_path):
    shop = Shop(tmp_path, "charge")
    introduction = Section("stuck-sagas", "Stuck sagas")
    async with shop.coordinator:
        order = await shop.start_order("failing")
        assert ORDER in await shop.shell.run(introduction.command("list"))
        assert "charge is broken" in await shop.shell.run(introduction.command("sagas show"))
        cancel = Section("stuck-sagas", "A step keeps failing").command("sagas cancel")
        await shop.shell.run(cancel, code=4)
        shop.broken.clear()
        await shop.act("A step keeps failing", "retry")
        assert await order.result() == "ch_1"


async def test_marked_step_returns_the_given_result(tmp_path):
    shop = Shop(tmp_path, "charge")
    async with shop.coordinator:
        order = await shop.start_order("failing")
        await shop.act("A step keeps failing", "succeed")
        assert await order.result() == "ch_7"


@pytest.mark.parametrize(
    ("heading", "verb", "broken", "error", "calls"),
    [
        ("A step keeps failing", "cancel", "reserve", SagaCompensated, ["release"]),
        ("A step keeps failing", "fail", "charge", SagaCompensated, ["reserve", "release"]),
        ("A compensation keeps failing", "succeed", "release", SagaCompensated, ["reserve"]),
        ("A compensation keeps failing", "fail", "release", CompensationFailed, ["reserve"]),
        ("Terminating a saga", "terminate", "charge", SagaTerminated, ["reserve"]),
    ],
)
async def test_command_ends_a_failing_saga(tmp_path, heading, verb, broken, error, calls):
    shop = Shop(tmp_path, broken)
    async with shop.coordinator:
        order = await shop.start_order("failing")
        await shop.act(heading, verb)
        with pytest.raises(error):
            await order.result()
    assert shop.calls == calls


@pytest.mark.parametrize(
    ("verb", "broken", "state", "calls"),
    [
        ("resume", "release", "compensated", ["reserve", "release"]),
        ("skip", "release", "failed-to-compensate", ["reserve"]),
        ("succeed", "release", "compensated", ["reserve"]),
        ("compensate", "place_order", "compensated", ["reserve", "release"]),
    ],
)
async def test_command_ends_a_parked_saga(tmp_path, verb, broken, state, calls):
    shop = Shop(tmp_path, broken, compensation_attempts=1)
    heading = "A compensation keeps failing" if verb == "succeed" else "A saga is parked"
    async with shop.coordinator:
        await shop.start_order("parked")
        shop.broken.discard("release")
        await shop.act(heading, verb)
        await until(lambda: shop.sagas.list(state=state))
        assert not await shop.sagas.list(state="parked")
    assert shop.calls == calls


async def test_deployed_fix_continues_a_parked_saga(tmp_path):
    shop = Shop(tmp_path, "place_order")
    async with shop.coordinator:
        await shop.start_order("parked")
    fixed = Shop(tmp_path)
    async with fixed.coordinator:
        await until(lambda: fixed.sagas.list(state="completed"))
    assert fixed.calls == ["charge"]
