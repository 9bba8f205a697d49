"""The scan of a saga function follows `lazy import`."""

from __future__ import annotations

import pytest

from syncpoint import ConfigurationError
from syncpoint.saga.replay.static_check import check_deterministic


def define(statement, call):
    namespace = {"__name__": __name__}
    exec(f"{statement}\nasync def order(): {call}", namespace)
    return namespace["order"]


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("lazy import time", "time.time"),
        ("lazy from uuid import uuid7", "uuid7"),
        ("lazy import httpx as http", "http.get"),
    ],
)
def test_lazily_imported_function_is_rejected(statement, name):
    with pytest.raises(ConfigurationError, match=f"order uses {name}, which"):
        check_deterministic(define(statement, f"{name}()"), "order")


def test_lazy_module_of_the_application_is_not_imported(tmp_path, monkeypatch):
    (tmp_path / "lazy_billing.py").write_text("raise AssertionError('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    check_deterministic(define("lazy import lazy_billing", "lazy_billing.charge()"), "order")
