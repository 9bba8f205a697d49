"""Faults of a replicated log and of daemons; `faults` defines what a fault is.

Only one fault affects the log at a time, so that a minority stays a minority.
"""

from __future__ import annotations

import asyncio
import signal

from tests.faults.timing import pace
from tests.faults.torture.faults import FaultContext, Kind, apply_rule, kill, lose, pause
from tests.faults.torture.network import OnRequest
from tests.faults.torture.slots import ClientSlot, DaemonSlot

OUTAGE_SHARE = 2 / 3
"""The share of the longest fault that an outage lasts."""
VOTES_TRIES = 200
VOTES_PAUSE_SECONDS = 0.02


def _daemon(context: FaultContext) -> DaemonSlot:
    return context.draw.choice(context.stage.daemons)


async def _wait_out_outage(context: FaultContext) -> None:
    await context.wait(OUTAGE_SHARE * context.stage.options.longest)


async def kill_daemon(context: FaultContext) -> str:
    return await kill(_daemon(context))


async def pause_daemon(context: FaultContext) -> str:
    return await pause(context, _daemon(context))


async def pause_with_votes(context: FaultContext) -> str:
    """Pause a client with prepared branches until others have completed them, then resume it."""
    slot = context.slot()
    async with slot.lock:
        for _ in range(VOTES_TRIES):
            if context.healing.is_set() or not slot.signal(signal.SIGSTOP):
                break
            try:
                if votes := await _prepared_by(context, slot):
                    await _wait_out_outage(context)
                    return f"{slot.name}, {votes} branches"
            finally:
                slot.signal(signal.SIGCONT)
            await pace(VOTES_PAUSE_SECONDS)
    return "it had none"


async def _prepared_by(context: FaultContext, slot: ClientSlot) -> int:
    member = slot.member()
    names = [name for database in context.stage.databases for name in await database.prepared()]
    return sum(member in name for name in names) if member else 0


async def kill_log_leader(context: FaultContext) -> str:
    assert context.stage.replicated is not None
    servers = context.stage.replicated.servers
    async with context.stage.replicated.lock:
        leader = await asyncio.to_thread(servers.leader)
        try:
            await asyncio.to_thread(leader.kill)
            await context.wait()
        finally:
            await asyncio.to_thread(leader.start)
    return leader.address


async def pause_log_minority(context: FaultContext) -> str:
    assert context.stage.replicated is not None
    async with context.stage.replicated.lock:
        node = context.draw.choice(context.stage.replicated.servers.each)
        try:
            node.pause()
            await context.wait()
        finally:
            node.resume()
    return node.address


async def kill_log_majority(context: FaultContext) -> str:
    assert context.stage.replicated is not None
    servers = context.stage.replicated.servers
    async with context.stage.replicated.lock:
        nodes = context.draw.sample(servers.each, 2)
        try:
            for node in nodes:
                await asyncio.to_thread(node.kill)
            await _wait_out_outage(context)
        finally:
            await asyncio.to_thread(servers.start)
    return f"{nodes[0].address} and {nodes[1].address}"


async def log_answers_vanish(context: FaultContext) -> str:
    """Drop one log server's responses while its clients stay connected."""
    assert context.stage.replicated is not None
    network = context.draw.choice(context.stage.replicated.networks)
    await lose(context, network, "loses_answers")
    return f"port {network.server_port}"


async def lose_log_answer(context: FaultContext) -> str:
    """Drop the responses to proposals that were recorded."""
    assert context.stage.replicated is not None
    network = context.draw.choice(context.stage.replicated.networks)
    met = await apply_rule(
        context, network, context.stage.replicated.proposal, OnRequest.LOSE_ANSWER
    )
    return f"port {network.server_port}, {met} of them"


KINDS: dict[str, Kind] = {
    "kill daemon": kill_daemon,
    "pause daemon": pause_daemon,
    "pause with votes": pause_with_votes,
    "kill the log's leader": kill_log_leader,
    "pause a minority of the log": pause_log_minority,
    "kill a majority of the log": kill_log_majority,
    "answers of the log vanish": log_answers_vanish,
    "lose an answer of the log": lose_log_answer,
}
