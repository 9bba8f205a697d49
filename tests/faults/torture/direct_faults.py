"""The faults that are aimed at direct rounds."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable

from tests.faults.timing import holds_within
from tests.faults.torture.direct_rounds import ROUND_POINTS, TAKEOVER_SECONDS, hold_direct_round
from tests.faults.torture.faults import FaultContext, Kind, apply_rule, kill, pause
from tests.faults.torture.lost_markers import time_out_without_leader
from tests.faults.torture.network import OnRequest
from tests.faults.torture.slots import Slot
from tests.support.participants.kafka.commands import running_old_relay
from tests.support.participants.kafka.direct_audit import CLAIM

OLD_RELAY_SECONDS = 8.0
OLD_RELAY = "relay of 0.9.0"
LEADERLESS = "timeout without a leader"


async def _at_each_point(scene: FaultContext, disrupt: Callable[[Slot], Awaitable[str]]) -> str:
    stage = scene.stage
    hits = []
    for point in ROUND_POINTS:
        async with stage.round_lock, hold_direct_round(stage.folder, point) as name:
            for slot in stage.slots:
                if slot.name == name:
                    hits.append(f"{await disrupt(slot)} at {point}")
    return ", ".join(hits) or "no direct round came"


async def kill_in_round(scene: FaultContext) -> str:
    return await _at_each_point(scene, kill)


async def pause_in_round(scene: FaultContext) -> str:
    """Suspend a round's owner until another relay has taken over."""
    scene.seconds = TAKEOVER_SECONDS
    return await _at_each_point(scene, lambda slot: pause(scene, slot))


async def disrupt_claims(scene: FaultContext) -> str:
    network = scene.stage.networks[0]
    hits = [await apply_rule(scene, network, CLAIM, action) for action in OnRequest]
    return f"{sum(hits)} claims"


async def run_old_relay(scene: FaultContext) -> str:
    """Run a relay of 0.9.0 for a while, and stop or kill it."""
    async with running_old_relay(scene.stage.folder / "syncpoint.toml") as relay:
        await relay.wait_for("syncpoint:")
        await scene.wait(OLD_RELAY_SECONDS)
        if relay.process.returncode is not None:
            return f"not possible just now: {relay.output}"
        relay.process.send_signal(scene.draw.choice((signal.SIGTERM, signal.SIGKILL)))
        await holds_within(lambda: relay.process.returncode is not None, OLD_RELAY_SECONDS)
    return f"it exited with {relay.process.returncode}"


KINDS: dict[str, Kind] = {
    "kill in direct round": kill_in_round,
    "pause in direct round": pause_in_round,
    "disrupt claims": disrupt_claims,
    OLD_RELAY: run_old_relay,
    LEADERLESS: time_out_without_leader,
}
