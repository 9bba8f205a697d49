"""Placeholders for the variables that `orders.py` requires. Offline tests connect to nothing."""

from __future__ import annotations

import os

pytest_plugins = ["syncpoint.testing.fixtures"]

os.environ.update(
    SYNCPOINT_LOG="postgresql://log.invalid/shop_log",
    DATABASE_URL="postgresql://database.invalid/orders",
    PAYMENTS="http://payments.invalid",
    STOCK="http://stock.invalid",
    SHOP_SECRET="a secret for unit tests",
)
