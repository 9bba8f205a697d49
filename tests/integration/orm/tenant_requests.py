"""Helpers for requests whose sessions select a tenant."""

from __future__ import annotations

from sqlalchemy import text
from sqlalchemy.orm import Session

from syncpoint import TransactionAborted
from tests.integration.orm.notes_app import Note, on

POSTGRES_DRIVERS = ["psycopg", "psycopg2", "psycopg_async", "asyncpg"]
on_postgres = on("psycopg", "asyncpg", among=POSTGRES_DRIVERS)


def read_tenants(app):
    return [tenant or "" for (tenant,) in app.query("SELECT body FROM note ORDER BY id")]


def select_tenant(session, tenant):
    session.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": tenant})


def write(session, key):
    session.execute(text("INSERT INTO note (id) VALUES (:key)"), {"key": key})


async def serve(app, request, *tenants, **options):
    """Run a request with a session for each tenant, which it has selected before any call."""

    def run():
        sessions = [Session(app.engine, **options) for _ in tenants]
        try:
            for session, tenant in zip(sessions, tenants, strict=True):
                select_tenant(session, tenant)
            request(*sessions)
        finally:
            for session in sessions:
                session.close()

    await app.outside(run)


def failing_once(app, before_failure, afterwards):
    """Return a function whose first attempt aborts retryably."""
    failures = [TransactionAborted("try again", retryable=True)]

    def endpoint():
        if failures:
            before_failure()
            raise failures.pop()
        afterwards()

    return endpoint


def join_without_statement(session):
    session.add(Note(id=9))
