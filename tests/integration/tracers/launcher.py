"""Run `application` under a tracer: `launcher TRACER COLLECTOR_URL DATABASES_AS_JSON`.

The tracer starts before Syncpoint is imported, as under `ddtrace-run`. It reports only to the
collector, and its telemetry and remote configuration are off.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
from contextlib import contextmanager
from importlib import import_module
from urllib.request import urlopen


@contextmanager
def trace_with_wrapt(collector):
    """Wrap what ddtrace wraps. Each connection gets two proxies, as under two tracers."""
    import psycopg
    import psycopg2.extensions
    import wrapt

    statements = []

    class TracedCursor(wrapt.ObjectProxy):
        def execute(self, statement, *args, **options):
            statements.append(str(statement))
            return self.__wrapped__.execute(statement, *args, **options)

        def __enter__(self):
            self.__wrapped__.__enter__()
            return self

        async def __aenter__(self):
            await self.__wrapped__.__aenter__()
            return self

        async def __aexit__(self, *details):
            await self.__wrapped__.__aexit__(*details)

    class TracedConnection(wrapt.ObjectProxy):
        def cursor(self, *args, **options):
            cursor = self.__wrapped__.cursor(*args, **options)
            if inspect.isawaitable(cursor):  # aiomysql's is also a context manager
                return type(cursor)(wrap_result(TracedCursor, cursor))
            return TracedCursor(cursor)

    class TracedAsyncpgConnection(wrapt.ObjectProxy):
        def execute(self, statement, *args, **options):
            statements.append(statement)
            return self.__wrapped__.execute(statement, *args, **options)

        def prepare(self, statement, **options):
            statements.append(statement)
            return self.__wrapped__.prepare(statement, **options)

    async def wrap_result(proxy, awaitable):
        return proxy(await awaitable)

    def wrap_connect(module, name, proxy=TracedConnection):
        def wrap(connection):
            return proxy(wrapt.ObjectProxy(connection))

        def connect(original, _, args, options):
            result = original(*args, **options)
            return wrap_result(wrap, result) if inspect.isawaitable(result) else wrap(result)

        wrapt.wrap_function_wrapper(module, name, connect)

    def register_type(original, _, args, options):
        return original(*map(inspect.unwrap, args))

    for name in ("connect", "Connection.connect", "AsyncConnection.connect"):
        wrap_connect(psycopg, name)
    for name in ("Cursor", "AsyncCursor"):
        wrapt.wrap_function_wrapper(psycopg, name, lambda cls, _, args, named: cls(*args, **named))
    wrap_connect(psycopg2, "connect")
    wrapt.wrap_function_wrapper(psycopg2.extensions, "register_type", register_type)
    wrap_connect("asyncpg", "connect", TracedAsyncpgConnection)
    wrap_connect("pymysql", "connect")
    wrap_connect("aiomysql.connection", "_connect")
    yield
    report(collector, statements)


@contextmanager
def trace_with_ddtrace(collector):
    os.environ.update(
        DD_TRACE_AGENT_URL=collector,
        DD_DOGSTATSD_URL=collector.replace("http", "udp"),
        DD_CRASHTRACKING_ENABLED="false",
        DD_INSTRUMENTATION_TELEMETRY_ENABLED="false",
        DD_REMOTE_CONFIGURATION_ENABLED="false",
        DD_TRACE_GIT_METADATA_ENABLED="false",
    )
    import_module("ddtrace.auto")
    yield
    import_module("ddtrace.trace").tracer.shutdown()


@contextmanager
def trace_with_opentelemetry(collector):
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    for name in ("AsyncPG", "Psycopg", "Psycopg2", "PyMySQL"):
        module = import_module(f"opentelemetry.instrumentation.{name.lower()}")
        instrumentor = getattr(module, f"{name}Instrumentor")()
        instrumentor.instrument(tracer_provider=provider, skip_dep_check=True)
    yield
    report(collector, [dict(span.attributes) for span in exporter.get_finished_spans()])


@contextmanager
def trace_with_sentry(collector):
    import sentry_sdk

    sentry_sdk.init(
        dsn=collector.replace("://", "://key@") + "/1",
        traces_sample_rate=1.0,
        release="test",
        server_name="test",
        auto_session_tracking=False,
        send_client_reports=False,
        spotlight=False,
    )
    with sentry_sdk.start_span(name="application"):
        yield
    sentry_sdk.flush(timeout=60)


def report(collector, spans):
    urlopen(collector, json.dumps(spans).encode()).close()


if __name__ == "__main__":
    tracer, collector, databases = sys.argv[1:]
    with globals()[f"trace_with_{tracer}"](collector):
        from tests.integration.tracers.application import run_scenarios

        print(json.dumps(run_scenarios(json.loads(databases))))
