"""PostgreSQL crashes, disconnects and hangs on uvloop."""

from __future__ import annotations

import pytest

from tests.integration.postgres.test_postgres_faults import *  # noqa: F403

pytestmark = pytest.mark.long
