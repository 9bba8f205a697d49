"""A test client that skips the application's lifespan finds the coordinator closed."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, TransactionError

HINT = r"with TestClient\(app\)"


async def test_unopened_coordinator_error_names_test_client():
    with pytest.raises(TransactionError, match=f"is not open.*{HINT}"):
        async with Coordinator("memory:", cluster="shop").transaction():
            pass


def test_closed_blocking_coordinator_error_names_test_client():
    coordinator = Coordinator("memory:", cluster="shop")
    coordinator.blocking.open()
    coordinator.blocking.close()
    with pytest.raises(TransactionError, match=f"was closed.*{HINT}"):
        coordinator.transactional(lambda: None)()
