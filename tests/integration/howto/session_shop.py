"""A FastAPI service that writes a row with the request's session, and sends a record."""

from __future__ import annotations

import os
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

url = os.environ["DATABASE_URL"]
engine = create_async_engine(make_url(url).set(drivername="postgresql+psycopg"))
database = PostgreSQL("shop", engine, auto_enlist="strict")  # its sessions join transactions
events = Kafka("events", os.environ["KAFKA_SERVERS"], outbox=database)
coordinator = Coordinator(url, cluster="shop", participants=[database, events])


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    quantity: Mapped[int]


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with coordinator:
        yield
    await engine.dispose()


async def get_session():
    async with AsyncSession(engine) as session:
        yield session


app = FastAPI(lifespan=lifespan)
Session = Annotated[AsyncSession, Depends(get_session)]


@app.put("/orders/{id}")
@coordinator.transactional(idempotency_key=lambda id, **_: f"shop:order:{id}", record_result=True)
async def place_order(id: str, quantity: int, session: Session) -> dict[str, str]:
    session.add(Order(id=id, quantity=quantity))
    await events.send("orders", key=id.encode(), value=str(quantity).encode())
    await session.commit()
    return {"order": id}
