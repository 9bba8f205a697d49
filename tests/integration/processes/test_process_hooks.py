"""Process-wide hooks exist only while a coordinator is open, and coexist with other patches."""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
import multiprocessing
import os
import pickle
import socket
import sqlite3
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path
from unittest import mock

import httpx
import psycopg
import pytest
import wrapt

from syncpoint import (
    ConfigurationError,
    Coordinator,
    Sagas,
    Settings,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.runtime import process_hooks
from syncpoint.coordinator.transaction.unawaited import WARNING_HOOK

PROGRAM = Path(__file__).parents[2] / "support" / "process_state.py"
UNCHANGED = {"changed": [], "registered": []}


@pytest.fixture(autouse=True)
def no_other_coordinators():
    """Hide coordinators that other tests left open, which would keep the hooks installed."""
    with mock.patch.dict(process_hooks._registries, clear=True):
        process_hooks.unregister(no_other_coordinators)
        yield
    WARNING_HOOK.install_if_enabled()


@pytest.fixture(scope="module")
def report():
    command = [sys.executable, "-P", PROGRAM]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def test_import_changes_nothing(report):
    assert report["imported"] == UNCHANGED


def test_close_restores_everything(report):
    for phase in ("enabled", "reopened"):
        hooks = {"gc.callbacks", "warnings._warn_unawaited_coroutine", "psycopg.waiting.wait"}
        assert hooks <= set(report[phase]["changed"])
        assert report[f"{phase}, closed"] == UNCHANGED


def test_audit_hook_is_added_once(report):
    assert report["enabled"]["registered"] == ["addaudithook"]
    assert report["reopened"]["registered"] == []


def test_disabled_checks_install_no_hooks(report):
    # asyncio.run handles SIGINT, and an open coordinator has threads.
    assert set(report["disabled"]["changed"]) <= {"signals", "threads"}
    # The first saga registers an exit handler.
    assert report["disabled"]["registered"] == ["register"]
    assert report["disabled, closed"] == UNCHANGED


@pytest.mark.parametrize("name", ["detect_missing_await", "detect_saga_io"])
def test_check_setting_must_be_a_boolean(name):
    with pytest.raises(ConfigurationError, match=f"{name} is 'false': give True or False"):
        Settings(**{name: "false"}).validate()


@asynccontextmanager
async def saga_runner(**settings):
    """Open a coordinator, run one saga, and yield a function that runs a callable in a saga."""
    coordinator = Coordinator("memory:", cluster="shop", settings=Settings(**settings))
    actions = []

    @Sagas(coordinator).saga
    async def order() -> None:
        actions[-1]()

    async def run(action):
        actions.append(action)
        await order()

    async with coordinator:
        await run(lambda: None)
        yield run


def request():
    """Enter httpx's transport, which rejects the scheme before it opens a socket."""
    with httpx.HTTPTransport(verify=False) as transport, pytest.raises(httpx.UnsupportedProtocol):
        transport.handle_request(httpx.Request("GET", "none://127.0.0.1"))


async def assert_rejected(run, action):
    with pytest.raises(TransactionError, match="outside of a step"):
        await run(action)


async def test_audit_hook_rejects_io_but_not_datagrams_or_memory_databases(tmp_path):
    def connect(kind):
        with socket.socket(type=kind) as client:
            client.connect_ex(server.getsockname())

    with socket.create_server(("127.0.0.1", 0)) as server:
        async with saga_runner() as run:
            await assert_rejected(run, lambda: connect(socket.SOCK_STREAM))
            await assert_rejected(run, lambda: os.system(f"touch {tmp_path}/file"))
            await assert_rejected(run, lambda: sqlite3.connect(tmp_path / "shop.db"))
            await run(lambda: connect(socket.SOCK_DGRAM))
            await run(lambda: sqlite3.connect(":memory:").close())
    assert not list(tmp_path.iterdir())


async def test_disabled_io_check_allows_io(tmp_path):
    async with saga_runner(detect_saga_io=False) as run:
        await run(request)
        await run(lambda: sqlite3.connect(tmp_path / "shop.db").close())
    assert (tmp_path / "shop.db").exists()


async def test_disabled_io_check_allows_io_in_a_child_of_a_process_that_checks(tmp_path):
    async def work():
        async with saga_runner(detect_saga_io=False) as run:
            await run(lambda: sqlite3.connect(tmp_path / "shop.db").close())

    async with saga_runner():
        child = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(work()))
        child.start()
        await asyncio.to_thread(child.join)
    assert child.exitcode == 0


async def test_hooks_stay_until_the_last_coordinator_closes():
    async with saga_runner():
        wrapper = ThreadPoolExecutor.submit
        async with saga_runner():
            pass
        assert ThreadPoolExecutor.submit is wrapper
    assert ThreadPoolExecutor.submit is wrapper.__wrapped__


async def test_wrappers_are_picklable_and_keep_their_signatures():
    def functions():
        return [
            *(os.system, sqlite3.connect, ThreadPoolExecutor.submit, psycopg.waiting.wait),
            *(httpx.HTTPTransport.handle_request, warnings._warn_unawaited_coroutine),
        ]

    signatures = [inspect.signature(function) for function in functions()[2:]]
    async with saga_runner():
        assert pickle.loads(pickle.dumps(functions())) == functions()
        assert [inspect.signature(function) for function in functions()[2:]] == signatures

        class Repository:
            connect = sqlite3.connect

        with closing(Repository().connect(":memory:")) as connection:
            assert connection.execute("SELECT 1").fetchone() == (1,)


@contextmanager
def patched_by_function(calls):
    original = httpx.HTTPTransport.handle_request

    @functools.wraps(original)
    def traced(*args):
        calls.append(args)
        return original(*args)

    with mock.patch.object(httpx.HTTPTransport, "handle_request", traced):
        yield


@contextmanager
def patched_by_descriptor(calls):
    original = httpx.HTTPTransport.handle_request

    def traced(*args):
        calls.append(args)
        return original(*args)

    with mock.patch.object(httpx.HTTPTransport, "handle_request", functools.partialmethod(traced)):
        yield


@contextmanager
def patched_by_wrapt(calls):
    """Instrument and uninstrument the way OpenTelemetry does."""

    def traced(wrapped, instance, args, kwargs):
        calls.append(args)
        return wrapped(*args, **kwargs)

    wrapt.wrap_function_wrapper(httpx.HTTPTransport, "handle_request", traced)
    yield
    proxy = vars(httpx.HTTPTransport)["handle_request"]
    assert isinstance(proxy, wrapt.FunctionWrapper)
    httpx.HTTPTransport.handle_request = proxy.__wrapped__


@pytest.mark.parametrize("patched", [patched_by_function, patched_by_descriptor, patched_by_wrapt])
@pytest.mark.parametrize("applied", ["before open", "after open"])
@pytest.mark.parametrize("removed", ["before close", "after close"])
async def test_other_patch_works_in_any_order(patched, applied, removed):
    original, calls = httpx.HTTPTransport.handle_request, []
    with ExitStack() as patch:
        if applied == "before open":
            patch.enter_context(patched(calls))
        async with saga_runner() as run:
            if applied == "after open":
                patch.enter_context(patched(calls))
            request()
            assert len(calls) == 1
            await assert_rejected(run, request)
            if removed == "before close":
                patch.close()
                await assert_rejected(run, request)
        calls.clear()
        request()
        assert len(calls) == (removed == "after close")
    async with saga_runner() as run:
        await assert_rejected(run, request)
    assert httpx.HTTPTransport.handle_request is original


async def test_mock_is_not_wrapped():
    with mock.patch.object(httpx.HTTPTransport, "handle_request") as mocked:
        async with saga_runner():
            assert httpx.HTTPTransport.handle_request is mocked


async def forget_await(coordinator):
    async with coordinator.transaction():
        asyncio.sleep(0)


async def test_disabled_await_check_leaves_only_the_warning():
    settings = Settings(detect_missing_await=False)
    async with Coordinator("memory:", cluster="shop", settings=settings) as coordinator:
        with pytest.warns(RuntimeWarning, match="never awaited"):
            await forget_await(coordinator)


@pytest.mark.parametrize("applied", ["before open", "after open"])
async def test_await_check_coexists_with_another_wrapper(applied, monkeypatch):
    names = []

    def patch():
        original = warnings._warn_unawaited_coroutine

        def record(coroutine):
            names.append(coroutine.__name__)
            original(coroutine)

        monkeypatch.setattr(warnings, "_warn_unawaited_coroutine", record)

    if applied == "before open":
        patch()
    async with Coordinator("memory:", cluster="shop") as coordinator:
        if applied == "after open":
            patch()
        aborted = pytest.raises(TransactionAborted, match=r"called in forget_await\(\)")
        with pytest.warns(RuntimeWarning, match="never awaited"), aborted:
            await forget_await(coordinator)
        monkeypatch.undo()
    assert names == ["sleep"]
