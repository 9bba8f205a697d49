"""The databases of a log agree in random histories, and would not without any of the rules."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import nullcontext
from typing import Any

import msgspec
import pytest

from syncpoint.coordinator.stores.paxos.messages import AcceptorRequest, LogPosition, StartBallot
from syncpoint.coordinator.stores.paxos.proposer import Backoff, Broadcast, Plan, Proposer
from tests.ballots.acceptor import Broken, Copied, Write
from tests.ballots.rules import RULES
from tests.ballots.world import Call, World, breaks

HISTORIES = 200


def test_random_histories_have_no_contradiction() -> None:
    assert [seed for seed in range(HISTORIES) if breaks(seed)] == []


@pytest.mark.parametrize("name", [name for name, rule in RULES.items() if rule.seed is not None])
def test_without_a_rule(name: str) -> None:
    """`make ballots RULES=1` finds other seeds when the plans have changed."""
    seed = RULES[name].seed
    assert seed is not None
    assert breaks(seed, without=name), RULES[name].without
    assert not breaks(seed)


class Story:
    """Three databases, and processes whose requests are lost at some of them."""

    def __init__(self, without: str) -> None:
        self.world = World(0, without)
        self.world.acceptors, self.world.count = self.world.acceptors[:3], 3
        self.world._found()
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
        """Yields what is asked, before anybody hears it."""
        answers: Any = None
        while True:
            try:
                ask = plan.send(answers)
            except StopIteration:
                return
            if isinstance(ask, Backoff):
                answers = None
                continue
            yield ask
            answers = [
                None if place in lost else self._ask(process, place, request)
                for place, request in ask.calls
            ]
            prompt = [
                None if place == self.slow else answer
                for (place, _), answer in zip(ask.calls, answers, strict=True)
            ]
            if ask.waits_for_stragglers and ask.is_enough(prompt):
                answers = prompt

    def _ask(self, process: Proposer, place: int, request: AcceptorRequest) -> Any:
        answer = self.world._execute(Call(place, request))
        if isinstance(answer, Copied):
            answer = self.world._execute(Call(place, answer))
        if isinstance(answer, LogPosition):
            process.note_position(answer)
        return answer


@pytest.mark.parametrize("without", ["", "admitted"])
def test_a_restored_database_joins_no_ballot_that_was_there_before(without: str) -> None:
    """It may have promised a later one, which somebody is about to begin."""
    story = Story(without)
    one, other, restored = story.process(), story.process(), story.world.acceptors[2]
    story.write(one, "first")
    backup = restored.disk
    for value in ("second", "third"):  # the others remember that it had them
        story.write(one, value)
    begun = story.steps(other, other.find_view(), lost={0})
    while not isinstance(next(begun).calls[0][1], StartBallot):
        pass
    restored.crash(backup)

    def go_on() -> None:
        story.write(one, "fourth", lost={1})
        for _ in begun:
            pass
        story.write(other, "fifth", lost={0})

    if without:
        with pytest.raises(Broken):
            go_on()
    else:
        go_on()


def expect_contradiction(without: str):
    return pytest.raises(Broken, match=r"^(told|read) ") if without else nullcontext()


def story_with_lagging_member(without: str, *, keeps_notes: bool):
    """Return a story in which the third member lacks a decision, and a copy of the primary too."""
    story = Story(without)
    process, (primary, follower, _) = story.process(), story.world.acceptors
    story.write(process, "first")
    copy = primary.disk
    story.write(process, "second", lost={2})
    if not keeps_notes:  # real notes are written only twice a second
        follower.disk = follower.tables = msgspec.structs.replace(
            follower.disk, state=msgspec.structs.replace(follower.state, notes={})
        )
    return story, process, primary, copy


@pytest.mark.parametrize("without", ["", "verify", "followers"])
def test_undetectable_copy_of_primary_loses_its_vote(without: str) -> None:
    story, _, primary, copy = story_with_lagging_member(without, keeps_notes=without == "verify")
    primary.roll_back(copy)
    with expect_contradiction(without):
        story.write(story.process(), "third")
        assert len(story.world.told) == 3


@pytest.mark.parametrize("without", ["", "known slots"])
def test_running_process_does_not_write_at_undetectable_copy(without: str) -> None:
    story, process, primary, copy = story_with_lagging_member(without, keeps_notes=False)
    primary.roll_back(copy)
    with expect_contradiction(without):
        story.write(process, "third")
        assert len(story.world.told) == 3


@pytest.mark.parametrize("without", ["", "known reads"])
def test_running_process_does_not_read_undetectable_copy(without: str) -> None:
    story, process, primary, copy = story_with_lagging_member(without, keeps_notes=False)
    primary.roll_back(copy)
    with expect_contradiction(without):
        list(story.steps(process, story.world._read(process), ()))


@pytest.mark.parametrize("without", ["", "most advanced", "wait for all"])
def test_restored_follower_and_lagging_member_do_not_elect(without: str) -> None:
    """No note proves the loss, and the only member with the decision is slow and has restarted."""
    story = Story(without)
    process, (primary, follower, _) = story.process(), story.world.acceptors
    story.write(process, "first")
    copy = follower.disk
    story.write(process, "second", lost={2})
    follower.crash(copy)
    primary.crash()
    story.slow = 0
    with expect_contradiction(without):
        story.write(story.process(), "third")
        assert len(story.world.told) == 3


@pytest.mark.parametrize("without", ["", "newest log"])
def test_restarted_member_with_newest_log_takes_part_in_election(without: str) -> None:
    story = Story(without)
    process, (primary, follower, _) = story.process(), story.world.acceptors
    story.write(process, "first")
    copy = follower.disk
    story.write(process, "second", lost={2})
    follower.roll_back(copy)
    primary.crash()
    with expect_contradiction(without):
        story.write(story.process(), "third")
        assert len(story.world.told) == 3


def test_member_with_proven_loss_stops_the_log_until_the_others_are_back() -> None:
    story = Story("")
    process, primary = story.process(), story.world.acceptors[0]
    story.write(process, "first")
    copy = primary.disk
    story.write(process, "second")
    primary.crash(copy)
    story.write(story.process(), "refused", lost={1})
    story.write(story.process(), "third")
    assert [write.key for write in story.world.told] == ["first", "second", "third"]
