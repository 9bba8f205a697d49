"""The command language of the transcripts in `testdata`, and their runner.

A command follows `>`, and the state machine's response is indented below it. All other lines are
prose and are preserved. With several coordinators, the word before `>` names the actor:

    recovery> decided abort
        rolling back, aborted
        Rollback accounts

There is one command per event; brackets mark optional parts:

    begin [handed] [claiming KEY]
    recover [NAME ...]
    enlist NAME [one-phase] [last-resource] [with-log] [VOTE]
    publish [by heartbeat]
    commit [with TEXT]
    commit starting SAGA
    commit under LOCK
    abort [retryable] [REASON]
    vote NAME VOTE                           VOTE: prepared, ready, read-only, aborted [REASON]
    vote NAME last-resource
    decided abort
    decided commit [NAME ...] [ended NAME ...]
    decided delegated [NAME ...] to NAME [answered commit|abort] [ended NAME ...]
    proposal-rejected
    held KEY
    started SAGA                             another transaction has taken the saga id
    lost LOCK
    full
    still-open NAME                          the branch is intact, but cannot record the decision
    resource-decided commit|abort [REASON]
    resolved commit|abort
    finished NAME [heuristic-commit|heuristic-rollback|heuristic-hazard EVIDENCE]
"""

from __future__ import annotations

import re

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.events import (
    AbortRequested,
    ClaimConflict,
    CommitRequested,
    Decided,
    Enlisted,
    Event,
    Finished,
    NotRecorded,
    ProposalRejected,
    Published,
    Resolved,
    ResourceDecided,
    Voted,
)
from syncpoint.coordinator.model import (
    ABORT,
    FINISHED,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Claim,
    Decision,
    Verdict,
    Vote,
    VoteKind,
)
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.unit.protocol.values import ID, OTHER_ID, branch, describe, lock, start

_COMMAND = re.compile(r"(?P<who>[a-z]*)> (?P<words>\S.*)")
_INDENT = "    "


class Script:
    """Runs one transcript. `play` returns it with the state machine's current responses."""

    def __init__(self) -> None:
        self._transactions: dict[str, TransactionStateMachine] = {}
        self._names: dict[BranchId, str] = {}

    def play(self, text: str) -> str:
        lines: list[str] = []
        for line in text.splitlines():
            command = _COMMAND.fullmatch(line)
            if command is not None:
                output = self._perform(**command.groupdict())
                lines += [line, *(_INDENT + output_line for output_line in output)]
            elif not line.startswith(_INDENT):
                lines.append(line)
        return "\n".join(lines) + "\n"

    def _perform(self, who: str, words: str) -> list[str]:
        keyword, *rest = words.split()
        if keyword in ("begin", "recover"):
            self._transactions[who] = self._begin(keyword, rest)
            return [str(self._transactions[who].phase)]
        transaction = self._transactions.setdefault(who, TransactionStateMachine(ID))
        event = self._event(keyword, rest)
        try:
            actions = transaction.step(event)
        except ProtocolError:
            return [f"ProtocolError: {keyword} is invalid while {transaction.phase}"]
        status = [str(transaction.phase)]
        if transaction.outcome is not None:
            status.append(str(transaction.outcome))
        head = ", ".join(status) + (f" ({transaction.reason})" if transaction.reason else "")
        return [head, *sorted(describe(action, self._names) for action in actions)]

    def _begin(self, keyword: str, rest: list[str]) -> TransactionStateMachine:
        if keyword == "recover":
            found = [branch(name) for name in rest]
            self._names |= {item.id: item.participant for item in found}
            return TransactionStateMachine.in_doubt(ID, found)
        claims: tuple[Claim, ...] = ()
        if "claiming" in rest:
            claims = (Claim("key", rest[rest.index("claiming") + 1]),)
        return TransactionStateMachine(ID, claims=claims, votes_shared="handed" in rest)

    def _event(self, keyword: str, rest: list[str]) -> Event:
        match keyword, rest:
            case "enlist", [name, *more]:
                return self._enlisted(name, more)
            case "publish", [] | ["by", "heartbeat"]:
                return Published(by_heartbeat=bool(rest))
            case "commit", []:
                return CommitRequested()
            case "commit", ["with", *text]:
                return CommitRequested(" ".join(text).encode())
            case "commit", ["starting", saga]:
                return CommitRequested(sagas=(start(saga),))
            case "commit", ["unprepared", name]:
                return CommitRequested(cannot_prepare=branch(name).id)
            case "commit", ["under", name]:
                return CommitRequested(locks=(lock(name),))
            case "abort", ["retryable", *reason]:
                return AbortRequested(" ".join(reason), retryable=True)
            case "abort", reason:
                return AbortRequested(" ".join(reason))
            case "vote", [name, "last-resource"]:
                return Voted(branch(name).id, _vote(["prepared"]), as_last_resource=True)
            case "vote", [name, *vote]:
                return Voted(branch(name).id, _vote(vote))
            case "decided", [verdict, *more]:
                return self._decided(Verdict(verdict), more)
            case "proposal-rejected", []:
                return ProposalRejected()
            case "held", [key]:
                return ClaimConflict(Claim("key", key), OTHER_ID)
            case "started", [saga]:
                return ClaimConflict(start(saga).claim, OTHER_ID)
            case "lost", [name]:
                return ClaimConflict(lock(name).claim)
            case "full", []:
                return NotRecorded("the disk is full")
            case "still-open", [name]:
                return NotRecorded("it cannot write to the log", open_branch=branch(name).id)
            case "resource-decided", [verdict, *reason]:
                return ResourceDecided(Verdict(verdict), " ".join(reason))
            case "resolved", [verdict]:
                return Resolved(Verdict(verdict))
            case "finished", [name]:
                return Finished(branch(name).id, FINISHED)
            case "finished", [name, kind, *evidence]:
                ending = BranchOutcome(
                    BranchOutcomeKind(kind.replace("-", " ")), " ".join(evidence)
                )
                return Finished(branch(name).id, ending)
        raise AssertionError(f"unknown command: {keyword} {' '.join(rest)}")

    def _enlisted(self, name: str, more: list[str]) -> Enlisted:
        enlisted = branch(name)
        self._names[enlisted.id] = name
        flags = [word for word in more if word in ("one-phase", "last-resource", "with-log")]
        vote = more[len(flags) :]
        return Enlisted(
            enlisted,
            _vote(vote) if vote else None,
            one_phase="one-phase" in flags,
            last_resource="last-resource" in flags,
            carries="with-log" in flags,
        )

    def _decided(self, verdict: Verdict, more: list[str]) -> Decided:
        """Parse the arguments of a `decided` command into the recorded decision."""
        if verdict is Verdict.ABORT:
            return Decided(ABORT)
        parts: dict[str, list[str]] = {"named": [], "to": [], "answered": [], "ended": []}
        part = "named"
        for word in more:
            if word in parts:
                part = word
            else:
                parts[part].append(word)
        named = tuple(branch(name) for name in parts["named"])
        self._names |= {item.id: item.participant for item in named}
        last = branch(parts["to"][0]) if parts["to"] else None
        answer = Verdict(parts["answered"][0]) if parts["answered"] else None
        ended = frozenset(branch(name).id for name in parts["ended"])
        return Decided(Decision(verdict, named, last), ended, answer)


def _vote(words: list[str]) -> Vote:
    kind, *reason = words
    return Vote(VoteKind(kind), reason=" ".join(reason))
