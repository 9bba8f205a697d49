"""Each conformance check detects a broken adapter, and names the rule that it breaks."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from syncpoint.adapter import (
    FINISHED,
    Branch,
    BranchOutcome,
    BranchOutcomeKind,
    ConfigurationError,
    TransactionError,
    Verdict,
    Vote,
    VoteKind,
    require_transaction,
)
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.participants import conformance
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

ALL_CHECKS = conformance.CHECKS + conformance.STRICT_CHECKS
BUGS = {
    "commits": {
        "prepare applies": "invisible until its commit",
        "commit applies nothing": "must make the write visible",
        "commit applies again": "repeated commit must change nothing",
    },
    "rolls_back": {"rollback applies": "must discard"},
    "rollback_of_unknown_is_finished": {"unknown rollback is a hazard": "even an unknown one"},
    "commit_of_rolled_back_is_heuristic": {"missing means committed": "heuristic rollback"},
    "rollback_of_committed_is_heuristic": {
        "rollback hides a commit": "HEURISTIC_COMMIT",
        "close purges outcomes": "in another process",
        "rollback knows only its own commits": "HEURISTIC_COMMIT",
    },
    "recover_shows_only_ours": {
        "recover lists other logs": "other logs",
        "recover gives another name": "recover must list exactly",
    },
    "prepared_survives_reopening": {
        "check rolls back": "recover must list exactly",
        "close rolls back": "recover must list exactly",
        "recover lists only its member": "recover must list exactly",
    },
    "identity_is_the_same_for_all": {
        "identity has the member": "only on the resource",
        "identity has the cluster": "only on the resource",
        "check has another identity": "only on the resource",
        "identity has the size": "only on the resource",
    },
    "reading_votes_read_only": {"reader prepares": "expected READ_ONLY"},
    "six_may_commit_at_once": {"only the owner commits": "concurrent commits"},
    "prepare_of_unknown_votes_no": {"unknown is read-only": "must vote ABORTED"},
    "no_work_after_the_end": {"late work is accepted": "is_over"},
    "work_outside_a_transaction_is_refused": {"autocommit": "outside a transaction"},
    "one_phase": {"one phase commits the unknown": "must return ABORT"},
    "open_branches_are_separate": {
        "rollback drops every open branch": "expected PREPARED",
        "writes go to the oldest branch": "only its own writes",
        "rollback drops the oldest open branch": "expected PREPARED",
    },
    "prepared_branches_are_separate": {
        "commit ends all": "only their own decision",
        "rollback ends all": "only their own decision",
        "commit ends the oldest": "commit must finish",
        "recover lists one": "recover must list exactly",
        "prepare replaces the last": "recover must list exactly",
    },
    "reads_and_writes_share_a_branch": {
        "keeps the last statement": "PREPARED after any write",
        "keeps the first statement": "PREPARED after any write",
        "enlists for each statement": "enlist once",
        "read flushes": "invisible to others",
        "keeps two writes": "all of its 3 writes",
    },
    "recovered_branch_rolls_back": {
        "rollback needs the token": "lacks the vote's token",
        "only the owner rolls back": "lacks the vote's token",
        "recover is cached by open": "recover must list exactly",
        "rollback without a token commits": "heuristic rollback",
    },
    "every_write_commits": {"keeps one write": "commit every write"},
    "is_check_creates_nothing": {
        "check creates tables": "must change nothing",
        "check creates tables and refuses": "must change nothing",
    },
    "identity_differs_between_resources": {"identity is constant": "different identities"},
    "lost_connection": {
        "write reconnects silently": "keep all of its writes",
        "lost branch is read-only": "keep all of its writes",
        "commit swallows the error": "until they take effect",
        "rollback swallows the error": "until they take effect",
        "recover swallows the error": "list the branch or raise",
        "never reconnects": "reconnect if needed",
    },
}
"""For each check, the bugs that it must detect, with a part of the message for each."""


@dataclass
class Server:
    address: str
    has_tables: bool = False
    total: int = 0
    prepared: dict = field(default_factory=dict)
    committed: set = field(default_factory=set)


class Counter:
    """Adds to a server's total. A lost connection discards the open branches."""

    name = "counter"

    def __init__(self, server, bugs):
        self.server, self.has = server, bugs.__contains__
        self.xids, self.amounts, self.is_connected = {}, {}, True

    async def open(self, binding):
        server, self.binding, self.at_open = self.server, binding, list(self.server.prepared)
        refuses = (
            binding.is_check and not server.has_tables and not self.has("check creates tables")
        )
        server.has_tables |= not refuses or self.has("check creates tables and refuses")
        if refuses:
            raise ConfigurationError("no tables")
        if binding.is_check and self.has("check rolls back"):
            server.prepared.clear()
        suffixes = {
            "identity has the member": binding.member,
            "identity has the cluster": binding.cluster,
            "identity has the size": server.total,
            "check has another identity": binding.is_check,
        }
        address = "" if self.has("identity is constant") else server.address
        return f"{address}{[value for bug, value in suffixes.items() if self.has(bug)]}"

    async def close(self):
        if self.has("close rolls back"):
            self.server.prepared.clear()
        if self.has("close purges outcomes"):
            self.server.committed.clear()

    def connect(self, method):
        """Return False if the connection was lost and `method` ignores that."""
        if self.is_connected:
            return True
        self.is_connected = not self.has("never reconnects")
        if self.has(f"{method} swallows the error"):
            return False
        raise ConnectionResetError

    async def add(self, amount):
        if self.has("autocommit") and active_transaction() is None:
            self.server.total += amount
            return
        transaction = require_transaction("add()")
        if transaction.is_over:
            if self.has("late work is accepted"):
                return
            raise TransactionError("the transaction is over")
        if transaction not in self.xids or self.has("enlists for each statement"):
            self.xids[transaction] = await transaction.enlist(self)
            self.amounts[self.xids[transaction]] = []
        xid = self.xids[transaction]
        if self.has("write reconnects silently"):
            self.is_connected = True
        self.connect("write")
        self.amounts.setdefault(xid, []).append(amount)
        if self.has("writes go to the oldest branch") and len(self.amounts) > 1:
            next(iter(self.amounts.values())).append(amount)
        if self.has("read flushes") and not amount:
            self.server.total += sum(self.amounts[xid])

    async def prepare(self, xid):
        if not self.is_connected and self.has("lost branch is read-only"):
            return Vote(VoteKind.READ_ONLY, b"read-only")
        self.connect("prepare")
        if xid not in self.amounts and not self.has("unknown is read-only"):
            return Vote(VoteKind.ABORTED, reason="no such branch")
        amounts = self.amounts.pop(xid, [])
        wrong = {
            "keeps the last statement": sum(amounts[-1:]),
            "keeps the first statement": sum(amounts[:1]),
            "keeps one write": min(sum(amounts), 1),
            "keeps two writes": min(sum(amounts), 2),
        }
        amount = next((value for bug, value in wrong.items() if self.has(bug)), sum(amounts))
        if not amount and not self.has("reader prepares"):
            return Vote(VoteKind.READ_ONLY, b"read-only")
        if self.has("prepare replaces the last"):
            self.server.prepared.clear()
        self.server.prepared[xid] = amount
        self.server.total += self.has("prepare applies")
        return Vote(VoteKind.PREPARED, b"prepared")

    def select(self, method, branch):
        """Return the prepared branches that a call ends."""
        xids = list(self.server.prepared)
        if self.has(f"{method} ends all"):
            return xids
        if self.has(f"{method} ends the oldest"):
            return xids[:1]
        return [xid for xid in xids if xid == branch.xid]

    async def commit(self, branch):
        server = self.server
        if not self.connect("commit") or branch.token == b"read-only":
            return FINISHED
        if self.has("only the owner commits") and branch.xid not in self.xids.values():
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, "not ours")
        server.total += self.has("commit applies again") and branch.xid in server.committed
        for xid in self.select("commit", branch):
            server.total += server.prepared.pop(xid) * (not self.has("commit applies nothing"))
            server.committed.add(xid)
        if branch.xid in server.committed or self.has("missing means committed"):
            return FINISHED
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, "not prepared")

    async def rollback(self, branch):
        server, is_own = self.server, branch.xid in self.xids.values()
        if (
            not self.connect("rollback")
            or self.has("rollback hides a commit")
            or (self.has("rollback needs the token") and not branch.token)
            or (self.has("only the owner rolls back") and not is_own)
            or (self.has("rollback knows only its own commits") and not is_own)
        ):
            return FINISHED
        if self.has("unknown rollback is a hazard") and not is_own:
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, "unknown")
        if self.has("rollback without a token commits") and not branch.token:
            return await self.commit(branch)
        if self.has("rollback drops every open branch"):
            self.amounts.clear()
        drops_oldest = self.has("rollback drops the oldest open branch")
        self.amounts.pop(next(iter(self.amounts), None) if drops_oldest else branch.xid, None)
        for xid in self.select("rollback", branch):
            server.total += server.prepared.pop(xid) * self.has("rollback applies")
        if branch.xid in server.committed:
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_COMMIT, "committed")
        return FINISHED

    async def commit_one_phase(self, branch):
        if branch.xid not in self.amounts and not self.has("one phase commits the unknown"):
            return Verdict.ABORT, "no such branch", False
        self.server.total += sum(self.amounts.pop(branch.xid, []))
        return Verdict.COMMIT, "", False

    async def recover(self):
        if not self.connect("recover"):
            return []
        xids = self.at_open if self.has("recover is cached by open") else list(self.server.prepared)
        if not self.has("recover lists other logs"):
            xids = [xid for xid in xids if xid.log == self.binding.log]
        if self.has("recover lists only its member"):
            xids = [xid for xid in xids if xid.member == self.binding.member]
        name = "other" if self.has("recover gives another name") else self.name
        return [Branch(xid, name) for xid in xids][: 1 if self.has("recover lists one") else None]


class CounterHarness:
    def __init__(self, *bugs):
        self.server, self.bugs = Server("first"), bugs

    def participant(self):
        return Counter(self.server, self.bugs)

    def other_participant(self):
        return Counter(Server("second"), self.bugs)

    async def write(self, participant):
        await participant.add(1)

    async def read(self, participant):
        await participant.add(0)

    async def count(self):
        return self.server.total

    async def snapshot(self):
        return self.server.has_tables

    async def disconnect(self, participant):
        participant.is_connected = False
        participant.amounts.clear()


def test_every_check_has_a_planted_bug() -> None:
    assert {f"check_{name}" for name in BUGS} == {check.__name__ for check in ALL_CHECKS}


async def test_correct_adapter_passes_and_leaves_nothing_prepared() -> None:
    for check in ALL_CHECKS:
        await check(harness := CounterHarness())
        assert not harness.server.prepared


@pytest.mark.parametrize(("name", "bug"), [(name, bug) for name in BUGS for bug in BUGS[name]])
async def test_planted_bug_fails_with_its_rule(name: str, bug: str) -> None:
    with pytest.raises(AssertionError, match=BUGS[name][bug]):
        await getattr(conformance, f"check_{name}")(CounterHarness(bug))


async def test_harness_that_counts_branches_passes_all_but_the_strict_checks() -> None:
    class BranchCountingHarness(CounterHarness):
        async def count(self):
            return min(self.server.total, max(len(self.server.committed), 1))

    for check in conformance.CHECKS:
        await check(BranchCountingHarness())
    with pytest.raises(AssertionError, match="count each"):
        await conformance.check_every_write_commits(BranchCountingHarness())
