"""The databases of a Paxos log agree in random histories, and every rule is necessary."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import nullcontext
from typing import Any

import msgspec
import pytest

from syncpoint.coordinator.stores.paxos.messages import AcceptorRequest, LogPosition, StartBallot
from syncpoint.coordinator.stores.paxos.proposer import Broadcast, Plan, Proposer, RandomDelay
from tests.models.ballots.acceptor import InvariantViolation, PrimaryCopy, Write
from tests.models.ballots.rules import RULES
from tests.models.ballots.world import Call, World, find_violation

HISTORIES = 200


def test_random_histories_have_no_contradiction() -> None:
    assert [seed for seed in range(HISTORIES) if find_violation(seed)] == []


@pytest.mark.parametrize("name", [name for name, rule in RULES.items() if rule.seed is not None])
def test_missing_rule_causes_contradiction(name: str) -> None:
    """`make ballots RULES=1` finds other seeds when the plans have changed."""
    seed = RULES[name].seed
    assert seed is not None
    assert find_violation(seed, without=name), RULES[name].without
    assert not find_violation(seed)


class Scenario:
    """Three databases, and processes whose requests are lost at some of them."""

    def __init__(self, without: str) -> None:
        self.world = World(0, without)
        self.world.acceptors, self.world.count = self.world.acceptors[:3], 3
        self.world._bootstrap()
        self.slow: int | None = None
        """A member whose state arrives only if the process waits for it."""

    def process(self) -> Proposer:
        return self.world.kind(3)

    def write(self, process: Proposer, value: str, lost: Collection[int] = ()) -> None:
        for _ in self.steps(process, self.world._write(process, Write(value, value)), lost):
            pass

    def steps(
        self, process: Proposer, plan: Plan[None], lost: Collection[int]
    ) -> Iterator[Broadcast]:
        """Run a plan, yielding each broadcast before it is delivered."""
        responses: Any = None
        while True:
            try:
                broadcast = plan.send(responses)
            except StopIteration:
                return
            if isinstance(broadcast, RandomDelay):
                responses = None
                continue
            yield broadcast
            responses = [
                None if database in lost else self._ask(process, database, request)
                for database, request in broadcast.calls
            ]
            without_slow = [
                None if database == self.slow else response
                for (database, _), response in zip(broadcast.calls, responses, strict=True)
            ]
            if broadcast.waits_for_stragglers and broadcast.is_enough(without_slow):
                responses = without_slow

    def _ask(self, process: Proposer, database: int, request: AcceptorRequest) -> Any:
        response = self.world._execute(Call(database, request))
        if isinstance(response, PrimaryCopy):
            response = self.world._execute(Call(database, response))
        if isinstance(response, LogPosition):
            process.note_position(response)
        return response


@pytest.mark.parametrize("without", ["", "admitted"])
def test_restored_database_joins_no_earlier_ballot(without: str) -> None:
    """It may have promised a later ballot that another process is about to start."""
    scenario = Scenario(without)
    one, other, restored = scenario.process(), scenario.process(), scenario.world.acceptors[2]
    scenario.write(one, "first")
    backup = restored.disk
    for value in ("second", "third"):  # the others remember that it had them
        scenario.write(one, value)
    election = scenario.steps(other, other.find_view(), lost={0})
    while not isinstance(next(election).calls[0][1], StartBallot):
        pass
    restored.crash(backup)

    def resume() -> None:
        scenario.write(one, "fourth", lost={1})
        for _ in election:
            pass
        scenario.write(other, "fifth", lost={0})

    if without:
        with pytest.raises(InvariantViolation):
            resume()
    else:
        resume()


def expect_contradiction(without: str):
    return pytest.raises(InvariantViolation, match=r"^(told|read) ") if without else nullcontext()


def scenario_with_lagging_member(without: str, *, keeps_notes: bool):
    """Return a scenario in which the third member and a copy of the primary lack a decision."""
    scenario = Scenario(without)
    process, (primary, follower, _) = scenario.process(), scenario.world.acceptors
    scenario.write(process, "first")
    copy = primary.disk
    scenario.write(process, "second", lost={2})
    if not keeps_notes:  # real notes are written only twice a second
        follower.disk = follower.tables = msgspec.structs.replace(
            follower.disk, state=msgspec.structs.replace(follower.state, notes={})
        )
    return scenario, process, primary, copy


@pytest.mark.parametrize("without", ["", "verify", "followers"])
def test_undetectable_copy_of_primary_loses_its_vote(without: str) -> None:
    scenario, _, primary, copy = scenario_with_lagging_member(
        without, keeps_notes=without == "verify"
    )
    primary.roll_back(copy)
    with expect_contradiction(without):
        scenario.write(scenario.process(), "third")
        assert len(scenario.world.acknowledged) == 3


@pytest.mark.parametrize("without", ["", "known slots"])
def test_running_process_does_not_write_at_undetectable_copy(without: str) -> None:
    scenario, process, primary, copy = scenario_with_lagging_member(without, keeps_notes=False)
    primary.roll_back(copy)
    with expect_contradiction(without):
        scenario.write(process, "third")
        assert len(scenario.world.acknowledged) == 3


@pytest.mark.parametrize("without", ["", "known reads"])
def test_running_process_does_not_read_undetectable_copy(without: str) -> None:
    scenario, process, primary, copy = scenario_with_lagging_member(without, keeps_notes=False)
    primary.roll_back(copy)
    with expect_contradiction(without):
        list(scenario.steps(process, scenario.world._read(process), ()))


@pytest.mark.parametrize("without", ["", "most advanced", "wait for all"])
def test_restored_follower_and_lagging_member_do_not_elect(without: str) -> None:
    """No note proves the loss, and the only member with the decision is slow and has restarted."""
    scenario = Scenario(without)
    process, (primary, follower, _) = scenario.process(), scenario.world.acceptors
    scenario.write(process, "first")
    copy = follower.disk
    scenario.write(process, "second", lost={2})
    follower.crash(copy)
    primary.crash()
    scenario.slow = 0
    with expect_contradiction(without):
        scenario.write(scenario.process(), "third")
        assert len(scenario.world.acknowledged) == 3


@pytest.mark.parametrize("without", ["", "newest log"])
def test_restarted_member_with_newest_log_takes_part_in_election(without: str) -> None:
    scenario = Scenario(without)
    process, (primary, follower, _) = scenario.process(), scenario.world.acceptors
    scenario.write(process, "first")
    copy = follower.disk
    scenario.write(process, "second", lost={2})
    follower.roll_back(copy)
    primary.crash()
    with expect_contradiction(without):
        scenario.write(scenario.process(), "third")
        assert len(scenario.world.acknowledged) == 3


def test_member_with_proven_loss_stops_the_log_until_the_others_are_back() -> None:
    scenario = Scenario("")
    process, primary = scenario.process(), scenario.world.acceptors[0]
    scenario.write(process, "first")
    copy = primary.disk
    scenario.write(process, "second")
    primary.crash(copy)
    scenario.write(scenario.process(), "refused", lost={1})
    scenario.write(scenario.process(), "third")
    assert [write.key for write in scenario.world.acknowledged] == ["first", "second", "third"]
