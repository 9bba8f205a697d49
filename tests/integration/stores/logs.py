"""New logs of every durable kind."""

from __future__ import annotations

import pytest

from tests.support.servers.clusters import STORES, shared_log

LOGS = ("sqlite", *STORES)


def new_log_url(kind: str, request: pytest.FixtureRequest) -> str:
    """Return the URL of a new log, in the test's directory or in the shared servers."""
    if kind == "sqlite":
        return f"sqlite:///{request.getfixturevalue('tmp_path')}/log.db"
    return shared_log(kind, request)
