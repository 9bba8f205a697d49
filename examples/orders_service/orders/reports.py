"""The nightly stock report. It starts once each night, however many workers run."""

from __future__ import annotations

from datetime import datetime

from sqlalchemy import insert, literal, select

from .checkout import sagas
from .database import database
from .models import Product, StockLevel


@sagas.step(transactional=True, pivot=True)
async def record_stock(due: datetime) -> None:
    session = await database.session()
    levels = select(literal(due, StockLevel.due.type), Product.sku, Product.stock)
    await session.execute(insert(StockLevel).from_select(["due", "sku", "stock"], levels))


@sagas.saga(cron="0 3 * * *", timezone="Europe/Berlin")
async def nightly_report(due: datetime) -> None:
    await record_stock(due)
