"""Two scripted scenarios with a slow clock, in the simulated world.

Random worlds reach them only once in fifty thousand. The scripts do not depend on the seed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.models.simulation.checkers import ABORTED, Violation
from tests.models.simulation.faults import ALL, RETENTION, Options
from tests.models.simulation.sweeper import Sweeper
from tests.models.simulation.termination import Probe
from tests.models.simulation.world import REAL, Parts, World


def _clear_by_half(**seen: Any) -> Any:
    return REAL.clear_mark(**{**seen, "retention_ms": seen["retention_ms"] // 2})


class _TimesByItself(Sweeper):
    def clock_ms(self) -> int:
        return self.process.wall_ms()


def quiet_world(parts: Parts, behind: float) -> World:
    """Two coordinators and two resources without faults; the second clock is behind."""
    options = Options(0, dropped=ALL, transactions=0)
    options.processes = options.resources = 2
    options.members_linger, options.fresh_log, options.carries = 0.0, False, False
    world = World(options, parts)
    world.skew, world.fastest = [0.0, -behind], 0.0
    return world


def run_until(world: World, condition: Callable[[], object]) -> None:
    end = world.now + 10.0
    while not condition():
        assert world.now < end, "what the story waits for does not happen"
        world.run_until(world.now + 0.01)


def run_until_swept(world: World) -> None:
    """Run until a sweeper has published the result of a scan."""
    before = world.logs[0].register.resources()
    run_until(world, lambda: world.logs[0].register.resources() != before)


def leave_a_branch(world: World) -> None:
    """Let the slow coordinator prepare and die, then restart it with a corrected clock.

    Its database is unreachable until the horizon may have passed.
    """
    slow, gone = world.processes[1], world.resources[0]
    run_until(world, lambda: slow.ready)
    world.crash_at_decision = 1.0
    Probe(world, 1).begin_now()
    run_until(world, lambda: not slow.alive)
    world.crash_at_decision, world.skew[1] = 0.0, 0.0
    (left,) = gone.prepared.values()
    gone.down = True
    Probe(world, 0).begin_now()  # the horizon stays below the newest generated id
    world.run_until(world.now + 2.0 * RETENTION)
    gone.down = False
    run_until(world, lambda: left.state == ABORTED)


def joins_after_the_scan(parts: Parts) -> None:
    world = quiet_world(parts, 0.8 * RETENTION)
    world.boot(0)
    run_until_swept(world)
    world.boot(1)
    leave_a_branch(world)


def is_far_behind(parts: Parts) -> None:
    """The clock lags by more than the retention, which all members have known long enough."""
    world = quiet_world(parts, 1.8 * RETENTION)
    world.boot(0)
    world.boot(1)
    world.run_until(RETENTION)
    leave_a_branch(world)


@pytest.mark.parametrize(
    ("story", "without_the_rule"),
    [
        (joins_after_the_scan, REAL._replace(clear_mark=_clear_by_half)),
        (is_far_behind, REAL._replace(sweeper=_TimesByItself)),
    ],
)
def test_horizon_does_not_pass_branch_left_by_slow_clock(
    story: Callable[[Parts], None], without_the_rule: Parts
) -> None:
    story(REAL)
    with pytest.raises(Violation, match="quarantined without need"):
        story(without_the_rule)
