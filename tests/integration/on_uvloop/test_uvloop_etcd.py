"""The etcd client on uvloop."""

from __future__ import annotations

from tests.integration.etcd.test_client import *  # noqa: F403
