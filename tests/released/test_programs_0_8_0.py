"""Programs written for 0.8.0 run unchanged on the present code; each asserts its own results."""

from __future__ import annotations

import pytest

from tests.released.versions import RELEASE_0_8_0


def test_handler_without_broker(run_program):
    run_program(RELEASE_0_8_0, "handler_without_broker", server="postgresql")


@pytest.mark.long
def test_blocking_consumer(run_program, broker, topic):
    arguments = broker.bootstrap_servers, topic
    run_program(RELEASE_0_8_0, "blocking_consumer", *arguments, server="postgresql")
