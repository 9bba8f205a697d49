"""The proposer's side of the Paxos protocol. No I/O.

Its methods are plans: generators that yield requests for the databases, and are sent the responses.
A response of None means a timeout or a rejection; the request may have been applied, or may still
be.

Any process writes at the primary, which assigns the slots, and then replicates the rows to the
other databases. A write is chosen once a majority has it. No process is a leader, so a dead one
leaves nothing to clean up. If the primary does not respond, any process starts a new ballot: a
majority promises to reject all lower ballots, and the database among them with the longest log
becomes the primary.

`tests/models/ballots` checks these plans in random histories, and removes each rule in turn.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from typing import Any, cast

import msgspec

from .messages import (
    Accept,
    AcceptorRequest,
    AcceptorState,
    Append,
    AppendResult,
    Bootstrap,
    ConfirmBallot,
    GetState,
    JoinBallot,
    LogPosition,
    OpenBallot,
    PrimaryRead,
    PrimaryReadResult,
    Promise,
    RestoreVote,
    StartBallot,
    Verify,
)

# Members that have lost data.


def position(holder: LogPosition | AcceptorState) -> tuple[int, int]:
    """Return the ballot and last slot, by which logs are ordered."""
    return holder.ballot, holder.last


def missing_position(
    member: AcceptorState, states: Collection[AcceptorState], notes: Iterable[LogPosition] = ()
) -> LogPosition | None:
    """Return the highest position that `member` is known to have had, if it now shows less.

    A member's position, its ballot and last slot, never decreases. So any record of a higher
    position proves that the member was restored from a backup.

    A restored member that is needed for a majority is rejected if a remaining member holds such
    proof. Otherwise it votes, and decisions that only an unreachable member holds are lost. A copy
    that includes the server's memory keeps its vote, and is detected only by a process that opens
    the log or has written since the copy was taken.

    Args:
        member: The state to examine.
        states: The states of all members that responded. If they were read after `member`, the
            result is only a suspicion, which a `Verify` request settles.
        notes: The positions that this process has seen.
    """
    known = [note for note in notes if note.id == member.id]
    known += [state.notes[member.id] for state in states if member.id in state.notes]
    if member.is_primary:  # it wrote every slot of its ballot before any other member did
        known += [
            LogPosition(member.id, state.ballot, state.last)
            for state in states
            if state.ballot == member.ballot
        ]
    highest = max(known, key=position, default=None)
    return highest if highest and position(highest) > position(member) else None


def is_marked_stale(member: AcceptorState) -> bool:
    """Return whether a `Verify` request has recorded in the member that it lost data."""
    note = member.notes.get(member.id)
    return note is not None and position(note) > position(member)


# Plans.

Responses = Sequence[Any]
MAX_BALLOT_FAILURES = 3
"""Consecutive failures in one ballot after which another database becomes the primary."""


class Broadcast(msgspec.Struct, frozen=True):
    """Concurrent requests, each paired with the index of its database.

    The plan resumes as soon as `is_enough` accepts the responses so far. With
    `waits_for_stragglers` the remaining requests get a short extra time.
    """

    calls: Sequence[tuple[int, AcceptorRequest]]
    is_enough: Callable[[Responses], bool] = all
    waits_for_stragglers: bool = False


class RandomDelay(msgspec.Struct, frozen=True):
    """A random delay, so that two proposers do not preempt each other indefinitely."""


type Plan[T] = Generator[Broadcast | RandomDelay, Any, T]


class BallotView(msgspec.Struct, eq=False):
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


def _build_view(index: int, state: AcceptorState) -> BallotView:
    return BallotView(state.ballot, index, state.id, state.members, state.admits, state.chosen)


def is_majority(present: Collection[str], *groups: Collection[str]) -> bool:
    """Return whether `present` includes a majority of every group."""
    return all(2 * len(frozenset(group) & frozenset(present)) > len(group) for group in groups)


def retained_slot(target: AcceptorState, primary: AcceptorState) -> int | None:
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


def acceptor_ids(responses: Iterable[LogPosition | AcceptorState | None]) -> frozenset[str]:
    return frozenset(response.id for response in responses if response is not None)


def _newest(states: dict[int, AcceptorState]) -> AcceptorState:
    return max(states.values(), key=position)


def _voters(states: dict[int, AcceptorState]) -> frozenset[str]:
    return acceptor_ids(state for state in states.values() if state.votes)


def _has_quorum(states: dict[int, AcceptorState]) -> bool:
    """Return whether the members that vote are a majority."""
    newest = _newest(states)
    return is_majority(_voters(states), newest.members, newest.former)


class Proposer:
    """The Paxos proposer for `count` databases, identified by their index in the log's URL."""

    def __init__(self, count: int) -> None:
        self.view: BallotView | None = None
        """The ballot to write in; None until it is found, and after a failure."""
        self.notes: dict[str, LogPosition] = {}
        """The highest position that each database has reported. The other databases store it."""
        self.states: dict[int, AcceptorState] = {}
        """The most recently read state of each database."""
        self.stale: set[int] = set()
        """The indexes of the members that were seen to have lost data, even if repaired since."""
        self._unverified: set[int] = set()
        self._databases = range(count)
        self._highest = 0
        self._failures = 0
        self._failed: BallotView | None = None

    # Writing and reading.

    def write(self, view: BallotView, work: Any) -> Plan[AppendResult | None]:
        """Execute `work` at the primary and replicate it. Return None unless it is chosen."""
        append = Append(view.ballot, view.known, work, tuple(self.notes.values()))
        (response,) = yield Broadcast([(view.primary, append)])
        written = cast("AppendResult | None", response)
        if written is not None:
            self.note_position(LogPosition(view.id, view.ballot, written.last))
            if (yield from self._replicate(view, written)):
                self._failures = 0
                return written
        self._abandon_view(view)
        return None

    def read(self, view: BallotView, work: Any) -> Plan[PrimaryReadResult | None]:
        """Read at the primary. A majority must confirm the ballot and have the slots read."""
        others = self._followers(view)
        known = view.known
        confirm = [(index, ConfirmBallot(view.ballot)) for index in others]

        def is_confirmed(responses: Responses) -> bool:
            result, *held = responses
            return result is not None and self._majority_has(view, held, result.last)

        calls: list[tuple[int, AcceptorRequest]] = [
            (view.primary, PrimaryRead(view.ballot, work)),
            *confirm,
        ]
        response, *held = yield Broadcast(calls, is_confirmed)
        result = cast("PrimaryReadResult | None", response)
        if result is not None and self.is_complete(result, known):
            if is_confirmed([result, *held]):
                return result
            # The last slots may still be in transit to the followers.
            last = result.last
            held = yield Broadcast(confirm, lambda held: self._majority_has(view, held, last))
            if self._majority_has(view, held, last) or (yield from self.write(view, ())):
                return result
        self._abandon_view(view)
        return None

    def is_complete(self, result: PrimaryReadResult, known: int) -> bool:
        """Return whether the primary still has the slots that were chosen before the read."""
        return result.last >= known

    def note_position(self, held: LogPosition) -> None:
        """Record a position that a database reported, even if no plan waits for it any more."""
        previous = self.notes.get(held.id)
        if previous is None or (previous.ballot, previous.last) < (held.ballot, held.last):
            self.notes[held.id] = held

    def _replicate(self, view: BallotView, written: AppendResult) -> Plan[bool]:
        """Send the primary's durable rows to the followers; return whether a majority has them."""
        others = self._followers(view)
        accept = Accept(view.ballot, written, tuple(self.notes.values()))
        calls = [(index, accept) for index in others]
        responses = yield Broadcast(
            calls, lambda responses: self._majority_has(view, responses, written.last)
        )
        if not self._majority_has(view, responses, written.last):
            silent = [index for index, held in zip(others, responses, strict=True) if held is None]
            joined = yield from self.catch_up(view, silent, written.last)
            if not self._majority_has(view, [*responses, *joined], written.last):
                return False
        view.known = max(view.known, written.last)
        return True

    def _majority_has(self, view: BallotView, responses: Responses, last: int) -> bool:
        """Return whether a majority, including the primary, has the log up to slot `last`."""
        holders = (held for held in responses if held is not None and held.last >= last)
        return is_majority({view.id, *acceptor_ids(holders)}, view.members)

    def _followers(self, view: BallotView) -> list[int]:
        """Return the indexes of all databases except the primary that may be members."""
        states = self.states
        return [
            index
            for index in self._databases
            if index != view.primary and (index not in states or states[index].id in view.members)
        ]

    def _abandon_view(self, view: BallotView) -> None:
        if self.view is view:
            is_same = self._failed is not None and self._failed.ballot == view.ballot
            self._failures = self._failures + 1 if is_same else 1
            self.view = None
            self._failed = view

    def _is_stuck(self, view: BallotView) -> bool:
        """Return whether writes keep failing although the primary responds, as on a full disk."""
        is_same = self._failed is not None and self._failed.ballot == view.ballot
        return is_same and self._failures >= MAX_BALLOT_FAILURES

    # Ballots.

    def find_view(self, change: frozenset[str] = frozenset()) -> Plan[None]:
        """Set `view` to the current ballot. Start one if there is none, or to readmit a member.

        If `change` is not empty, it becomes the new set of members.
        """
        for is_final in (False, True):
            states = yield from self._refresh_states()
            if not states or not (yield from self._ensure_bootstrapped(states)):
                return
            newest = _newest(states)
            members = newest.members | newest.former | change
            restarted = frozenset(
                state.nonce for state in states.values() if state.id in members and not state.votes
            )
            view = self._find_open_view(states)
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
                yield RandomDelay()
        yield from self._start_ballot(restarted, change)

    def _refresh_states(self) -> Plan[dict[int, AcceptorState]]:
        """Read the members' states, revoke the votes of stale ones, and restore a quorum."""
        states = yield from self._read_states(self.is_quorum)
        if states and not _has_quorum(states) and len(states) < len(self._databases):
            # A slow member may hold the only proof that a restarted one has lost data.
            states = yield from self._read_states(self.is_enough_to_restore_votes)
        yield from self._verify(states)
        restorable = self.select_votes_to_restore(states)
        if restorable:
            responses = yield Broadcast(
                [(index, RestoreVote(states[index].nonce)) for index in restorable]
            )
            for index, state in zip(restorable, responses, strict=True):
                states[index] = states[index] if state is None else state
        self.states = states
        for state in states.values():
            noted = (note.ballot for note in state.notes.values())
            self._highest = max(self._highest, state.promised, *noted)
        return states

    def has_newest_log(self, states: dict[int, AcceptorState]) -> bool:
        """Return whether a voting member is as far as any member."""
        newest = position(_newest(states))
        return any(state.votes and position(state) == newest for state in states.values())

    def _read_states(self, suffice: Callable[[Responses], bool]) -> Plan[dict[int, AcceptorState]]:
        responses = yield Broadcast(
            [(index, GetState()) for index in self._databases], suffice, True
        )
        return {index: state for index, state in enumerate(responses) if state is not None}

    def is_enough_to_restore_votes(self, responses: Responses) -> bool:
        """Return whether to stop waiting for members before a restarted one gets its vote back."""
        return all(responses)

    def _verify(self, states: dict[int, AcceptorState]) -> Plan[None]:
        """Have each member that seems to have lost data check that, and update `states`."""
        calls = [
            (index, Verify(held))
            for index, state in states.items()
            if (held := self.suspect(state, states)) and (state.votes or not is_marked_stale(state))
        ]
        responses = (yield Broadcast(calls)) if calls else []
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

    def suspect(self, state: AcceptorState, states: dict[int, AcceptorState]) -> LogPosition | None:
        """Return a position that the member once had and does not show."""
        return missing_position(state, states.values(), self.notes.values())

    def select_votes_to_restore(self, states: dict[int, AcceptorState]) -> list[int]:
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
                if state.id in newest.members | newest.former
                and self.may_restore_vote(index, states)
            ),
            reverse=True,
        )
        voters = set(_voters(states))
        selected = []
        for reached, _, id, index in candidates:
            if reached < position(newest) and is_majority(voters, newest.members, newest.former):
                break
            voters.add(id)
            selected.append(index)
        return selected

    def is_quorum(self, responses: Responses) -> bool:
        """Return whether a majority responded, so that no chosen write can have been missed."""
        newest = max(
            (state for state in responses if state is not None),
            key=lambda state: (state.ballot, state.last),
            default=None,
        )
        return newest is not None and is_majority(
            acceptor_ids(responses), newest.members, newest.former
        )

    def may_restore_vote(self, database: int, states: dict[int, AcceptorState]) -> bool:
        """Return whether the member has restarted, and nothing proves that it lost data."""
        state = states[database]
        if state.votes or not is_majority(acceptor_ids(states.values()), state.members):
            return False
        return not is_marked_stale(state)

    def _find_open_view(self, states: dict[int, AcceptorState]) -> BallotView | None:
        """Return the view of the highest promised ballot, if its primary has opened it."""
        highest = max(state.promised for state in states.values())
        for index, state in states.items():
            is_open = state.members == state.former
            if state.is_primary and state.votes and state.ballot == highest and is_open:
                return _build_view(index, state)
        return None

    def _ensure_bootstrapped(self, states: dict[int, AcceptorState]) -> Plan[bool]:
        """Bootstrap a new log. No ballot is promised until all databases know its members."""
        if any(state.promised for state in states.values()):
            return True
        members = acceptor_ids(states.values())
        if len(members) < len(self._databases):
            return False
        responses = yield Broadcast([(index, Bootstrap(members)) for index in self._databases])
        return all(responses)

    def _start_ballot(self, restarted: frozenset[str], change: frozenset[str]) -> Plan[None]:
        """Start a new ballot that readmits the members whose nonces are in `restarted`."""
        self._highest += 1
        ballot = self._highest
        candidates = [index for index in self._databases if index not in self._unverified]
        responses = yield Broadcast(
            [(index, Promise(ballot)) for index in candidates], self.is_quorum, True
        )
        promises = {
            index: state for index, state in zip(candidates, responses, strict=True) if state
        }
        if not promises or not self.is_quorum(responses):
            return
        best = self.choose_primary(promises)
        members = promises[best].members
        former = promises[best].former
        if change and members == former:  # otherwise an unfinished membership change continues
            members = change
        (state,) = yield Broadcast([(best, StartBallot(ballot, members, former, restarted))])
        if state is None:
            return
        view = _build_view(best, state)
        others = [index for index in self._databases if index != best]
        joined = yield from self.catch_up(view, others, 0, members | former)
        if members != former:
            if not self.may_open({view.id, *acceptor_ids(joined)}, members, former):
                return
            if not all((yield Broadcast([(best, OpenBallot(ballot))]))):
                return
        self.view = view

    def choose_primary(self, promises: dict[int, AcceptorState]) -> int:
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

    def catch_up_all(self, view: BallotView, last: int = 0) -> Plan[list[LogPosition]]:
        """Bring every lagging member up to date."""
        return self.catch_up(view, self._followers(view), max(last, view.known))

    def catch_up(
        self,
        view: BallotView,
        databases: Sequence[int],
        last: int,
        members: frozenset[str] = frozenset(),
    ) -> Plan[list[LogPosition]]:
        """Make databases that lack slots up to `last` join the ballot; return their positions."""
        members = members or view.members

        def suffice(responses: Responses) -> bool:
            return is_majority({view.id, *acceptor_ids(responses)}, members)

        states = yield Broadcast([(index, GetState()) for index in databases], suffice, True)
        held = []
        behind = []
        for index, state in zip(databases, states, strict=True):
            if state is None or state.id not in members or state.promised > view.ballot:
                continue
            if state.votes and state.ballot == view.ballot and state.last >= last:
                held.append(LogPosition(state.id, state.ballot, state.last))
            elif state.votes or state.nonce in view.admits:
                behind.append((index, JoinBallot(view.ballot, view.primary)))
        responses = yield Broadcast(behind, lambda responses: suffice([*held, *responses]))
        return [*held, *(index for index in responses if index is not None)]


class RestoreProposer(Proposer):
    """The proposer for `syncpoint log restored`, which trusts restored databases as they are."""

    def may_restore_vote(self, database: int, states: dict[int, AcceptorState]) -> bool:
        return not states[database].votes
