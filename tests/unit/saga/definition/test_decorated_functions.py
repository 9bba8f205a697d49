"""A decorated step or saga behaves as one object with the definition that it holds."""

from __future__ import annotations

import functools
from copy import copy
from unittest.mock import patch

from syncpoint import Coordinator, Sagas
from syncpoint.testing import mock_step
from tests.support.saga.manual_run import new_sagas
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def double(number: int) -> int:
    return 2 * number


async def triple(number: int) -> int:
    return 3 * number


async def test_assigned_function_runs_until_it_is_restored() -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    step = sagas.step(harmless=True)(double)

    @sagas.saga
    async def calculate() -> int:
        return await step(1)

    async with coordinator:
        with mock_step(step, return_value=7):
            with patch.object(step, "function", triple):
                assert await calculate() == 3
            assert await calculate() == 7
        assert await calculate() == 2


async def test_copy_of_saga_has_its_own_function() -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    saga = Sagas(coordinator).saga(double)
    duplicate = copy(saga)
    duplicate.function = triple
    async with coordinator:
        assert (await saga(1), await duplicate(1)) == (2, 3)


def test_wrapper_of_step_gets_its_name_and_function() -> None:
    step = new_sagas().step(name="twice", harmless=True)(double)
    wrapper = functools.wraps(step)(lambda: None)
    assert (wrapper.__name__, wrapper.name, wrapper.function) == ("double", "twice", double)
