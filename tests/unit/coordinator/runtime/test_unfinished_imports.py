"""A library that another thread is still importing counts as absent."""

from __future__ import annotations

import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from syncpoint.coordinator.runtime.frames import iter_frames
from syncpoint.coordinator.runtime.import_hook import get_imported
from syncpoint.coordinator.transaction.uploads import find_uploads
from syncpoint.participants.http.handler import _subscribe_to_framework_errors
from syncpoint.participants.http.scripted import _is_from_requests
from syncpoint.participants.lra.context import _is_in_flask


@pytest.mark.parametrize(
    ("name", "finds_library"),
    [
        ("greenlet", lambda: not list(iter_frames())),
        ("flask", lambda: list(find_uploads([]))),
        ("flask", _subscribe_to_framework_errors),
        ("quart", _is_in_flask),
        ("requests", lambda: _is_from_requests(object())),
    ],
    ids=["frames", "uploads", "framework errors", "lra", "stand-in"],
)
def test_library_is_absent_until_its_import_ends(name, finds_library, tmp_path, monkeypatch):
    gate = SimpleNamespace(begun=threading.Event(), may_end=threading.Event())
    source = "from import_gate import begun, may_end\nbegun.set()\nmay_end.wait()\n"
    (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "import_gate", gate)
    monkeypatch.setitem(sys.modules, name, None)  # so that the test's end restores or removes it
    del sys.modules[name]
    with ThreadPoolExecutor(1) as threads:
        importing = threads.submit(importlib.import_module, name)
        try:
            assert gate.begun.wait(30)
            assert not finds_library()
        finally:
            gate.may_end.set()
    assert get_imported(name) is importing.result()
