"""The rules of the Paxos protocol, and the failure that occurs without each of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from syncpoint.coordinator.stores.paxos.messages import (
    AcceptorState,
    LogPosition,
    PrimaryRead,
    PrimaryReadResult,
)
from syncpoint.coordinator.stores.paxos.proposer import BallotView, Broadcast, Plan, Proposer


class AnyMinority(Proposer):
    def is_quorum(self, responses: Sequence[Any]) -> bool:
        return any(responses)


class LongestLog(Proposer):
    def choose_primary(self, given: dict[int, AcceptorState]) -> int:
        return max(given, key=lambda each: given[each].last)


class Unconfirmed(Proposer):
    def read(self, view: BallotView, work: Any) -> Plan[PrimaryReadResult | None]:
        (seen,) = yield Broadcast([(view.primary, PrimaryRead(view.ballot, work))])
        if seen is None:
            self._abandon_view(view)
        return seen  # type: ignore[no-any-return]


class IgnoresNotes(Proposer):
    def suspect(self, state: AcceptorState, states: dict[int, AcceptorState]) -> LogPosition | None:
        return super().suspect(state, states) if state.votes else None


class TrustsVoters(Proposer):
    def suspect(self, state: AcceptorState, states: dict[int, AcceptorState]) -> LogPosition | None:
        return None if state.votes else super().suspect(state, states)


class IgnoresFollowers(Proposer):
    def suspect(self, state: AcceptorState, states: dict[int, AcceptorState]) -> LogPosition | None:
        return super().suspect(msgspec.structs.replace(state, is_primary=False), states)


class RestoresAllVotes(Proposer):
    def select_votes_to_restore(self, states: dict[int, AcceptorState]) -> list[int]:
        return [place for place in states if self.may_restore_vote(place, states)]


class IgnoresRestarted(Proposer):
    def has_newest_log(self, states: dict[int, AcceptorState]) -> bool:
        return True


class DoesNotWaitForAll(Proposer):
    def is_enough_to_restore_votes(self, responses: Sequence[Any]) -> bool:
        return self.is_quorum(responses)


class ReadsShortLog(Proposer):
    def is_complete(self, seen: PrimaryReadResult, known: int) -> bool:
        return True


class AllNonces(frozenset[str]):
    """A set that contains every nonce."""

    def __contains__(self, _: object) -> bool:
        return True

    def __ge__(self, _: object) -> bool:
        return True


class AlwaysCopies(Proposer):
    """A proposer that never restores a vote, so that every crash leads to a copy."""

    def may_restore_vote(self, database: int, states: dict[int, AcceptorState]) -> bool:
        return False

    def _find_open_view(self, states: dict[int, AcceptorState]) -> BallotView | None:
        view = super()._find_open_view(states)
        return view and msgspec.structs.replace(view, admits=AllNonces())


class Rule(msgspec.Struct, frozen=True):
    without: str
    """The failure that occurs without the rule."""
    seed: int | None
    """A seed that shows the failure; None if it is so rare that `test_ballots.py` scripts it."""
    proposer: type[Proposer] = Proposer


RULES = {
    "promise": Rule("a paused process writes concurrently with the new primary", 47),
    "commit first": Rule("a primary crashes, and gives a slot out a second time", 482),
    "once": Rule("two processes begin the same ballot", 308),
    "majority": Rule("there are two logs", 33, AnyMinority),
    "highest ballot": Rule(
        "a long log that no majority had replaces chosen slots", 488, LongestLog
    ),
    "this ballot": Rule("an old slot that reached a majority late is written over", 2252),
    "truncate": Rule("an own slot stays beneath the one of the primary", 203),
    "contiguous": Rule("a missing slot goes unnoticed", 11),
    "confirm": Rule("a previous primary returns stale data", 62, Unconfirmed),
    "deletions": Rule("a forgotten record is back", 68),
    "votes": Rule("after a crash a forgotten slot is given out a second time", 14),
    "notes": Rule(
        "after a restore a forgotten slot is given out a second time", 4315, IgnoresNotes
    ),
    "admitted": Rule(
        "a database joins a ballot although it had promised a later one", None, AlwaysCopies
    ),
    "open": Rule("the former members elect without the new ones", 741),
    "verify": Rule("an older copy that kept its vote stays the primary", None, TrustsVoters),
    "followers": Rule("a copy of the primary that is newer than the notes", None, IgnoresFollowers),
    "most advanced": Rule("an older copy and a lagging member elect", None, RestoresAllVotes),
    "newest log": Rule("the only member with a decision is left out", None, IgnoresRestarted),
    "wait for all": Rule(
        "the only member with a decision is slow, and ignored", None, DoesNotWaitForAll
    ),
    "known slots": Rule("a running process writes at an older copy of the primary", None),
    "known reads": Rule("a running process reads an older copy of it", None, ReadsShortLog),
}
"""A database

- participates in no ballot below the one that it has `promise`d, and promises each `once`;
- responds to an append only after committing it (`commit first`);
- accepts a slot only in `this ballot`, and only after all lower ones (`contiguous`);
- `truncate`s its log to the chosen slots on joining a ballot, and is copied whole if it lacks
  `deletions` that were trimmed;
- `votes` after a crash only if no other member's `notes` show that it had more, or after it was
  copied whole in a ballot that started later (`admitted`).

A process starts a ballot with a `majority`, at the database with the `highest ballot` and then the
longest log. The ballot is `open` to writes once a majority of the previous members knows the new
ones. The process `confirm`s its reads.

To detect restored copies, a process has every member `verify` its log against the notes, and the
primary against its `followers`. It trusts restarted members only to reach a majority with the
`newest log`, the `most advanced` first, after a `wait for all`. A primary must have the `known
slots` of a process to write for it, and to serve its reads (`known reads`).
"""
