"""The proposer's side of the Paxos protocol. No I/O.

Its methods are plans: generators that yield requests for the databases, and are sent the responses.
A response of None means a timeout or a rejection; the request may have been applied, or may still
be.

Any process writes at the primary, which assigns the slots, and then replicates the rows to the
other databases. A write is chosen once a majority has it. No process is a leader, so a dead one
leaves nothing to clean up. If the primary does not respond, any process starts a new ballot: a
majority promises to take part in no lower one, and the database among them with the longest log
becomes the primary.

`tests/ballots` checks these plans in random histories, and removes each rule in turn.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from typing import Any, TypeVar, cast

import msgspec

from syncpoint.coordinator.paxos.requests import (
    Accept,
    Append,
    Believe,
    Confirm,
    Found,
    Held,
    Join,
    Look,
    Open,
    Promise,
    Read,
    Request,
    Seen,
    Start,
    State,
    Verify,
    Written,
)
from syncpoint.coordinator.paxos.staleness import is_marked_stale, missing_position, position

Answers = Sequence[Any]
FAILURES_MOST = 3
"""Consecutive failures in one ballot after which another database becomes the primary."""


class Ask(msgspec.Struct, frozen=True):
    """Concurrent requests, each paired with the index of its database.

    The plan resumes as soon as `is_enough` accepts the responses so far. With
    `waits_for_stragglers` the remaining requests get a short extra time.
    """

    calls: Sequence[tuple[int, Request]]
    suffice: Callable[[Answers], bool] = all
    patience: bool = False


class Pause(msgspec.Struct, frozen=True):
    """A random delay, so that two proposers do not preempt each other indefinitely."""


T = TypeVar("T")
Plan = Generator[Ask | Pause, Any, T]


class View(msgspec.Struct, eq=False):
    """A ballot as this process knows it.

    Attributes:
        primary: The index of the primary in the URL.
        id: The id of the primary.
        known: The slot up to which a majority has the log of this ballot. This implies nothing
            about another ballot, which may be an earlier one.
    """

    ballot: int
    primary: int
    id: str
    members: frozenset[str]
    admits: frozenset[str]
    known: int


def _view(index: int, state: State) -> View:
    return View(state.ballot, index, state.id, state.members, state.admits, state.chosen)


def is_majority(present: Collection[str], *groups: Collection[str]) -> bool:
    """Return whether `present` includes a majority of every group."""
    return all(2 * len(frozenset(group) & frozenset(present)) > len(group) for group in groups)


def joins_from(target: State, primary: State) -> int | None:
    """Return the last slot that `target` may keep when it joins the ballot, or None if it may not.

    Slots that it does not know to be chosen are replaced. All slots are replaced if it is known to
    have lost data, or lacks tombstones that the primary has purged.
    """
    is_later = target.ballot < primary.ballot or (
        target.ballot == primary.ballot and not target.is_primary and target.last <= primary.last
    )
    if target.promised > primary.ballot or not is_later:
        return None
    if not target.votes and target.nonce not in primary.admits:
        return None
    if is_marked_stale(target):
        return 0
    return target.chosen if target.chosen >= primary.trimmed else 0


def ids(responses: Iterable[Held | State | None]) -> frozenset[str]:
    return frozenset(response.id for response in responses if response is not None)


def _newest(states: dict[int, State]) -> State:
    return max(states.values(), key=position)


def _voters(states: dict[int, State]) -> frozenset[str]:
    return ids(state for state in states.values() if state.votes)


def _has_quorum(states: dict[int, State]) -> bool:
    """Return whether the members that vote are a majority."""
    newest = _newest(states)
    return is_majority(_voters(states), newest.members, newest.former)


class Proposer:
    """The Paxos proposer for `count` databases, identified by their index in the log's URL."""

    def __init__(self, count: int) -> None:
        self.view: View | None = None
        """The ballot to write in; None until it is found, and after a failure."""
        self.notes: dict[str, Held] = {}
        """The highest position that each database has reported. The other databases store it."""
        self.states: dict[int, State] = {}
        """The most recently read state of each database."""
        self.stale: set[int] = set()
        """The indexes of the members that were seen to have lost data, even if repaired since."""
        self._unverified: set[int] = set()
        self._databases = range(count)
        self._highest = 0
        self._failures = 0
        self._failed: View | None = None

    # Writing and reading.

    def write(self, view: View, work: Any) -> Plan[Written | None]:
        """Execute `work` at the primary and replicate it. Return None unless it is chosen."""
        append = Append(view.ballot, view.known, work, tuple(self.notes.values()))
        (response,) = yield Ask([(view.primary, append)])
        written = cast("Written | None", response)
        if written is not None:
            self.heard(Held(view.id, view.ballot, written.last))
            if (yield from self._spread(view, written)):
                self._failures = 0
                return written
        self._leave(view)
        return None

    def read(self, view: View, work: Any) -> Plan[Seen | None]:
        """Read at the primary. A majority must confirm the ballot and have the slots read."""
        others, known = self._others(view), view.known
        confirm = [(index, Confirm(view.ballot)) for index in others]

        def is_confirmed(responses: Answers) -> bool:
            result, *held = responses
            return result is not None and self._hold(view, held, result.last)

        calls: list[tuple[int, Request]] = [(view.primary, Read(view.ballot, work)), *confirm]
        response, *held = yield Ask(calls, is_confirmed)
        result = cast("Seen | None", response)
        if result is not None and self.is_complete(result, known):
            if is_confirmed([result, *held]):
                return result
            # The last slots may still be in transit to the followers.
            last = result.last
            held = yield Ask(confirm, lambda held: self._hold(view, held, last))
            if self._hold(view, held, last) or (yield from self.write(view, ())):
                return result
        self._leave(view)
        return None

    def is_complete(self, result: Seen, known: int) -> bool:
        """Return whether the primary still has the slots that were chosen before the read."""
        return result.last >= known

    def heard(self, held: Held) -> None:
        """Record a position that a database reported, even if no plan waits for it any more."""
        previous = self.notes.get(held.id)
        if previous is None or (previous.ballot, previous.last) < (held.ballot, held.last):
            self.notes[held.id] = held

    def _spread(self, view: View, written: Written) -> Plan[bool]:
        """Send the primary's durable rows to the followers; return whether a majority has them."""
        others = self._others(view)
        accept = Accept(view.ballot, written, tuple(self.notes.values()))
        calls = [(index, accept) for index in others]
        responses = yield Ask(calls, lambda responses: self._hold(view, responses, written.last))
        if not self._hold(view, responses, written.last):
            silent = [index for index, held in zip(others, responses, strict=True) if held is None]
            joined = yield from self.bring(view, silent, written.last)
            if not self._hold(view, [*responses, *joined], written.last):
                return False
        view.known = max(view.known, written.last)
        return True

    def _hold(self, view: View, responses: Answers, last: int) -> bool:
        """Return whether a majority, including the primary, has the log up to slot `last`."""
        holders = (held for held in responses if held is not None and held.last >= last)
        return is_majority({view.id, *ids(holders)}, view.members)

    def _others(self, view: View) -> list[int]:
        """Return the indexes of all databases except the primary that may be members."""
        states = self.states
        return [
            index
            for index in self._databases
            if index != view.primary and (index not in states or states[index].id in view.members)
        ]

    def _leave(self, view: View) -> None:
        if self.view is view:
            is_same = self._failed is not None and self._failed.ballot == view.ballot
            self._failures = self._failures + 1 if is_same else 1
            self.view, self._failed = None, view

    def _is_stuck(self, view: View) -> bool:
        """Return whether writes keep failing although the primary responds, as on a full disk."""
        is_same = self._failed is not None and self._failed.ballot == view.ballot
        return is_same and self._failures >= FAILURES_MOST

    # Ballots.

    def find(self, change: frozenset[str] = frozenset()) -> Plan[None]:
        """Set `view` to the current ballot. Start one if there is none, or to readmit a member.

        If `change` is not empty, it becomes the new set of members.
        """
        for is_final in (False, True):
            states = yield from self._look()
            if not states or not (yield from self._is_founded(states)):
                return
            newest = _newest(states)
            members = newest.members | newest.former | change
            restarted = frozenset(
                state.nonce for state in states.values() if state.id in members and not state.votes
            )
            view = self._view_of(states)
            has_wanted_members = not change or (view is not None and change == view.members)
            if (
                view is not None
                and restarted <= view.admits
                and has_wanted_members
                and not self._is_stuck(view)
            ):
                self.view = view
                return
            if not is_final:
                yield Pause()
        yield from self._begin(restarted, change)

    def _look(self) -> Plan[dict[int, State]]:
        """Read the members' states, revoke the votes of stale ones, and restore a quorum."""
        states = yield from self._read_states(self.suffice)
        if states and not _has_quorum(states) and len(states) < len(self._databases):
            # A slow member may hold the only proof that a restarted one has lost data.
            states = yield from self._read_states(self.suffice_to_believe)
        yield from self._verify(states)
        restorable = self.select_believed(states)
        if restorable:
            responses = yield Ask([(index, Believe(states[index].nonce)) for index in restorable])
            for index, state in zip(restorable, responses, strict=True):
                states[index] = states[index] if state is None else state
        self.states = states
        for state in states.values():
            noted = (note.ballot for note in state.notes.values())
            self._highest = max(self._highest, state.promised, *noted)
        return states

    def has_newest_log(self, states: dict[int, State]) -> bool:
        """Return whether a voting member is as far as any member."""
        newest = position(_newest(states))
        return any(state.votes and position(state) == newest for state in states.values())

    def _read_states(self, suffice: Callable[[Answers], bool]) -> Plan[dict[int, State]]:
        responses = yield Ask([(index, Look()) for index in self._databases], suffice, True)
        return {index: state for index, state in enumerate(responses) if state is not None}

    def suffice_to_believe(self, responses: Answers) -> bool:
        """Return whether to stop waiting for members before a restarted one gets its vote back."""
        return all(responses)

    def _verify(self, states: dict[int, State]) -> Plan[None]:
        """Have each member that seems to have lost data check that, and update `states`."""
        calls = [
            (index, Verify(held))
            for index, state in states.items()
            if (held := self.suspect(state, states)) and (state.votes or not is_marked_stale(state))
        ]
        responses = (yield Ask(calls)) if calls else []
        self._unverified = set()
        for (index, _), state in zip(calls, responses, strict=True):
            if state is None:
                self._unverified.add(index)
                del states[index]
            else:
                states[index] = state
        self.stale.update(
            index for index, state in states.items() if not state.votes and is_marked_stale(state)
        )

    def suspect(self, state: State, states: dict[int, State]) -> Held | None:
        """Return a position that the member once had and does not show."""
        return missing_position(state, states.values(), self.notes.values())

    def select_believed(self, states: dict[int, State]) -> list[int]:
        """Return the indexes of the restarted members that may vote again without a copy.

        Any of them may be a stale copy without any member having proof. So none is selected while
        the others are a majority with the newest log, and otherwise only the most advanced ones:
        members that lack a decision must not elect a primary among themselves.
        """
        if not states:
            return []
        newest = _newest(states)
        if _has_quorum(states) and self.has_newest_log(states):
            return []
        candidates = sorted(
            (
                (position(state), state.promised, state.id, index)
                for index, state in states.items()
                if state.id in newest.members | newest.former and self.is_believable(index, states)
            ),
            reverse=True,
        )
        voters, selected = set(_voters(states)), []
        for reached, _, id, index in candidates:
            if reached < position(newest) and is_majority(voters, newest.members, newest.former):
                break
            voters.add(id)
            selected.append(index)
        return selected

    def suffice(self, responses: Answers) -> bool:
        """Return whether a majority responded, so that no chosen write can have been missed."""
        newest = max(
            (state for state in responses if state is not None),
            key=lambda state: (state.ballot, state.last),
            default=None,
        )
        return newest is not None and is_majority(ids(responses), newest.members, newest.former)

    def is_believable(self, database: int, states: dict[int, State]) -> bool:
        """Return whether the member has restarted, and nothing proves that it lost data."""
        state = states[database]
        if state.votes or not is_majority(ids(states.values()), state.members):
            return False
        return not is_marked_stale(state)

    def _view_of(self, states: dict[int, State]) -> View | None:
        """Return the view of the highest promised ballot, if its primary has opened it."""
        highest = max(state.promised for state in states.values())
        for index, state in states.items():
            is_open = state.members == state.former
            if state.is_primary and state.votes and state.ballot == highest and is_open:
                return _view(index, state)
        return None

    def _is_founded(self, states: dict[int, State]) -> Plan[bool]:
        """Bootstrap a new log. No ballot is promised until all databases know its members."""
        if any(state.promised for state in states.values()):
            return True
        members = ids(states.values())
        if len(members) < len(self._databases):
            return False
        responses = yield Ask([(index, Found(members)) for index in self._databases])
        return all(responses)

    def _begin(self, restarted: frozenset[str], change: frozenset[str]) -> Plan[None]:
        """Start a new ballot that readmits the members whose nonces are in `restarted`."""
        self._highest += 1
        ballot = self._highest
        candidates = [index for index in self._databases if index not in self._unverified]
        responses = yield Ask(
            [(index, Promise(ballot)) for index in candidates], self.suffice, True
        )
        promises = {
            index: state for index, state in zip(candidates, responses, strict=True) if state
        }
        if not promises or not self.suffice(responses):
            return
        best = self.best(promises)
        members, former = promises[best].members, promises[best].former
        if change and members == former:  # otherwise an unfinished membership change continues
            members = change
        (state,) = yield Ask([(best, Start(ballot, members, former, restarted))])
        if state is None:
            return
        view = _view(best, state)
        others = [index for index in self._databases if index != best]
        joined = yield from self.bring(view, others, 0, members | former)
        if members != former:
            if not self.may_open({view.id, *ids(joined)}, members, former):
                return
            if not all((yield Ask([(best, Open(ballot))]))):
                return
        self.view = view

    def best(self, promises: dict[int, State]) -> int:
        """Return the database with the highest ballot's longest log: it has all chosen slots."""
        failed = self._failed.primary if self._failed is not None else None
        return max(
            promises,
            key=lambda index: (promises[index].ballot, promises[index].last, index != failed),
        )

    def may_open(
        self, joined: Collection[str], members: frozenset[str], former: frozenset[str]
    ) -> bool:
        """Return whether majorities of both the old and the new members have joined the ballot.

        After that, the old members cannot elect a primary without the new ones.
        """
        return is_majority(joined, members, former)

    def bring_all(self, view: View, last: int = 0) -> Plan[list[Held]]:
        """Bring every lagging member up to date."""
        return self.bring(view, self._others(view), max(last, view.known))

    def bring(
        self, view: View, databases: Sequence[int], last: int, members: frozenset[str] = frozenset()
    ) -> Plan[list[Held]]:
        """Make databases that lack slots up to `last` join the ballot; return their positions."""
        members = members or view.members

        def suffice(responses: Answers) -> bool:
            return is_majority({view.id, *ids(responses)}, members)

        states = yield Ask([(index, Look()) for index in databases], suffice, True)
        held, behind = [], []
        for index, state in zip(databases, states, strict=True):
            if state is None or state.id not in members or state.promised > view.ballot:
                continue
            if state.votes and state.ballot == view.ballot and state.last >= last:
                held.append(Held(state.id, state.ballot, state.last))
            elif state.votes or state.nonce in view.admits:
                behind.append((index, Join(view.ballot, view.primary)))
        responses = yield Ask(behind, lambda responses: suffice([*held, *responses]))
        return [*held, *(index for index in responses if index is not None)]


class Trusting(Proposer):
    """The proposer for `syncpoint log restored`, which trusts restored databases as they are."""

    def is_believable(self, database: int, states: dict[int, State]) -> bool:
        return not states[database].votes
