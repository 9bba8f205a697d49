"""The shared exponential backoff."""

from __future__ import annotations

from syncpoint.coordinator.runtime.retry import Backoff, exponential_delay, jitter


def test_backoff_doubles_up_to_its_maximum_and_resets() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.advance() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.delay == 1


def test_exponential_delay_does_not_overflow() -> None:
    assert [exponential_delay(0.5, n, 60) for n in (0, 3, 10**6)] == [0.5, 4, 60]


def test_jitter_stays_in_the_upper_half() -> None:
    assert all(1 <= jitter(2) <= 2 for _ in range(100))
