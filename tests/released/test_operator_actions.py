"""A worker carries out an operator's action that another version recorded."""

from __future__ import annotations

import pytest

from tests.released.version_pairs import ROLLBACK, UPGRADE
from tests.released.versions import run

pytestmark = pytest.mark.long

WORKER = """
import asyncio, os
from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.testing import FAST_SETTINGS

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=FAST_SETTINGS)
sagas = Sagas(coordinator, service="shop")

@sagas.step
async def reserve() -> None:
    print("reserve")

@reserve.compensation
async def release(result: None | Unknown) -> None:
    print("release")

@sagas.step(pivot=True)
async def charge() -> str:
    print("charge", flush=True)
    os._exit(0)

@sagas.saga
async def order() -> str:
    await reserve()
    return await charge()

async def main():
    async with coordinator:
        try:
            print(await order.with_id("o")())
        except TransactionError as error:
            print(type(error).__name__, error)

asyncio.run(main())
"""


@pytest.mark.parametrize("versions", ["0.3.0 present", UPGRADE, ROLLBACK], indirect=True)
@pytest.mark.parametrize(
    ("action", "calls", "outcome"),
    [
        (("fail", "o", "charge"), ["release"], "MarkedAsFailed"),
        (("terminate", "o"), [], "SagaTerminated"),
        (("succeed", "o", "charge", "--result", '"by hand"'), [], "by hand"),
    ],
)
def test_action_of_release_is_carried_out(versions, action, calls, outcome, tmp_path):
    first, second = versions
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    (tmp_path / "shop.py").write_text(WORKER)
    assert run(first, "shop.py", cwd=tmp_path).split() == ["reserve", "charge"]
    run(first, "-m", "syncpoint", "sagas", *action, "--reason", "why", cwd=tmp_path)
    *called, result = run(second, "shop.py", cwd=tmp_path).splitlines()
    assert called == calls
    assert outcome in result


COMPENSATING_WORKER = """
import asyncio, os
from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.testing import FAST_SETTINGS

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=FAST_SETTINGS)
sagas = Sagas(coordinator, service="shop")

@sagas.step(transactional=True)
async def reserve() -> None:
    pass

@reserve.compensation
async def release(result: None | Unknown) -> None:
    print("release", flush=True)
    os._exit(0)

@sagas.saga(errors=(KeyError,))
async def order() -> None:
    await reserve()
    raise KeyError

async def main():
    async with coordinator:
        try:
            await order.with_id("o")()
        except (TransactionError, KeyError):
            print((await sagas.handle("o").status()).name)

asyncio.run(main())
"""


@pytest.mark.parametrize("versions", [UPGRADE, ROLLBACK], indirect=True)
@pytest.mark.parametrize(
    ("action", "state"), [("succeed", "COMPENSATED"), ("fail", "FAILED_TO_COMPENSATE")]
)
def test_mark_of_transactional_compensation_is_carried_out(versions, action, state, tmp_path):
    first, second = versions
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    (tmp_path / "shop.py").write_text(COMPENSATING_WORKER)
    assert run(first, "shop.py", cwd=tmp_path).split() == ["release"]
    run(first, "-m", "syncpoint", "sagas", action, "o", "reserve", "--reason", "why", cwd=tmp_path)
    assert run(second, "shop.py", cwd=tmp_path).split() == [state]
