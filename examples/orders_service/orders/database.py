"""The engine, and the coordinator, whose log is in the same database."""

from __future__ import annotations

from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

from .settings import settings

engine = create_async_engine(str(settings.database_url))
create_session = async_sessionmaker(engine)
database = PostgreSQL("orders", engine, auto_enlist="strict")
coordinator = Coordinator(
    settings.database_url,
    cluster="orders",
    service="orders",
    participants=[database],
)
