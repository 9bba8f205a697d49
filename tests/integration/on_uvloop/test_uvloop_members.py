"""The membership conformance suite on uvloop."""

from __future__ import annotations

import pytest

from tests.integration.conformance.test_members import *  # noqa: F403

pytestmark = pytest.mark.long
