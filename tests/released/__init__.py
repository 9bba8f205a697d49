"""Compatibility tests against recorded releases."""

from __future__ import annotations

import pytest

pytest.register_assert_rewrite("tests.released.scenario_0_2_0", "tests.released.lra_scenario")
