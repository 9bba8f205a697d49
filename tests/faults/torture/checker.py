"""Pure checks of the invariants of a whole run.

The invariants are named as in `docs/internals/design.md`, plus a few that only real processes can
break. The checks use only observations: the outcomes that callers saw, the rows in the databases,
and the records seen in the log.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property

import msgspec

from tests.faults.torture.model import (
    BALANCE,
    DATABASES,
    EVENTS,
    MARKER_LOST,
    MAX_CYCLE_SECONDS,
    MIN_DIRECT_SHARE,
    SETTINGS,
    Change,
    Ended,
    Evidence,
    Invoked,
    Marker,
    OutcomeLine,
    ReadLine,
    Recorded,
    SnapshotLine,
    StatusLine,
    WaitLine,
)
from tests.faults.torture.topic import check_reads, check_records

INVARIANTS = {
    "I1": "agreement: of an operation all rows are there or none",
    "I2": "validity: an operation whose body or branch failed is not there",
    "I3": "irrevocability: what the log holds under an id never changes",
    "I4": "truthful acknowledgement: what a caller was told holds",
    "I5": "decision before phase two: what needs a record has one that commits it",
    "I6": "completion: when the faults are over everything ends, and work goes on",
    "I7": "no orphan: no branch of ours stays prepared, and no row stays locked",
    "I8": "a branch of another log, or of nobody we know, is never touched",
    "I9": "a record goes only below the horizon",
    "I11": "a status never goes backwards, but to forgotten",
    "once": "nothing is applied twice, and nothing that nobody asked for",
    "I12": "whole snapshots: every total that a snapshot shows is exact",
    "I13": "visibility: work that starts because of a commit sees all of its rows",
    "money": "every balance is what its marker rows add up to, and the total never changes",
    "evidence": "a run with readers proves nothing unless a snapshot succeeded before the calm",
    "direct": "a run with direct rounds proves nothing unless they published many records",
    "marker": "a run with leaderless partitions proves nothing unless Kafka lost a marker",
    "keys": "an idempotency key commits once, and repeats are told of that one",
    "order": "the records of a key are in the order of its transactions",
    "deadlock": "no transaction ends by its timeout because of a cycle of lock waits",
    "purge": "MySQL's table syncpoint_marker is empty once the retention has passed",
    "person": "nobody meddled, so no branch needs a person",
    "told": "no caller meets an exception that is a bug, and no process dies by itself",
    "history": "the histories are whole",
}
MAX_SCAN_GAP_SECONDS = SETTINGS.retention - SETTINGS.max_timeout - 4
"""With longer pauses between its scans, the observer may have missed a record."""
MAX_CLOSE_SECONDS = 25.0
HARMLESS_FAULTS = ("no prepared slots", "recover beside")
"""The faults that do not hinder deadlock detection. Any other may, until it has healed."""
HEALING_SECONDS = 1.0


class Violation(msgspec.Struct, frozen=True):
    """`name` is one of `INVARIANTS`."""

    name: str
    detail: str

    def __str__(self) -> str:
        return f"{self.name} ({INVARIANTS[self.name]}): {self.detail}"


def check(evidence: Evidence) -> list[Violation]:
    """Return all violations, in the order of the checks."""
    run = _Run(evidence)
    checks = (
        run.histories, run.rows, run.reported_outcomes, run.keys, run.statuses, run.records,
        run.decisions, run.deadlocks, run.snapshots,
        run.left_behind, run.money, run.topic, run.reads, run.processes, run.end,
    )  # fmt: skip
    return [violation for item in checks for violation in item()]


def find_snapshots(evidence: Evidence) -> list[SnapshotLine]:
    """Return the attempts of all readers, including those that failed."""
    lines = (line for history in evidence.histories for line in history.lines)
    return [line for line in lines if isinstance(line, SnapshotLine)]


def find_reads(evidence: Evidence) -> list[ReadLine]:
    """Return the reads of all consumers."""
    lines = (line for history in evidence.histories for line in history.lines)
    return [line for line in lines if isinstance(line, ReadLine)]


class Cycle(msgspec.Struct, frozen=True):
    """Waits that were each for the row that the next one held."""

    waits: tuple[WaitLine, ...]

    @property
    def since(self) -> float:
        return max(wait.since for wait in self.waits)

    @property
    def seconds(self) -> float:
        return min(wait.mono for wait in self.waits) - self.since


def find_timed_out_cycles(evidence: Evidence) -> list[Cycle]:
    """Return the cycles that lasted `MAX_CYCLE_SECONDS`, and in which a transaction timed out."""
    lines = (line for history in evidence.histories for line in history.lines)
    waits = [line for line in lines if isinstance(line, WaitLine)]
    return [
        cycle
        for number, wait in enumerate(waits)
        for cycle in _close_cycles((wait,), waits[number + 1 :])
        if any(member.mono >= member.deadline for member in cycle.waits)
    ]


def _close_cycles(path: tuple[WaitLine, ...], others: Sequence[WaitLine]) -> Iterator[Cycle]:
    if Cycle(path).seconds < MAX_CYCLE_SECONDS:
        return
    if _blocks(path[0], path[-1]):
        yield Cycle(path)
        return
    for wait in others:
        if wait not in path and _blocks(wait, path[-1]):
            yield from _close_cycles((*path, wait), others)


def _blocks(holder: WaitLine, waiter: WaitLine) -> bool:
    held, wanted = holder.holds, waiter.wants
    return (held.database, held.account) == (wanted.database, wanted.account)


class _Run:
    """The evidence, ordered by operation and by transaction."""

    def __init__(self, evidence: Evidence) -> None:
        self.evidence = evidence
        self.found = evidence.found
        self.markers: dict[str, list[Marker]] = defaultdict(list)
        for marker in self.found.markers:
            self.markers[marker.op].append(marker)
        self.invoked: dict[str, Invoked] = {}
        self.outcome_lines: dict[str, OutcomeLine] = {}
        self.status_lines: list[StatusLine] = []
        self._wrong: list[Violation] = []
        for history in evidence.histories:
            self._wrong += [Violation("history", damage) for damage in history.damage]
            for line in history.lines:
                self._take(line, history.name)

    def _take(self, line: object, name: str) -> None:
        if isinstance(line, StatusLine):
            self.status_lines.append(line)
        elif isinstance(line, Invoked):
            if line.op in self.invoked:
                self._wrong.append(Violation("history", f"{name}: {line.op} began twice"))
            self.invoked[line.op] = line
        elif isinstance(line, OutcomeLine):
            if line.op in self.invoked and line.op not in self.outcome_lines:
                self.outcome_lines[line.op] = line
            else:
                detail = f"{name}: {line.op} was told without having begun, or twice"
                self._wrong.append(Violation("history", detail))

    @cached_property
    def transactions(self) -> dict[str, str]:
        """The operation of each transaction whose id is known from its rows or its outcome."""
        known = {
            result.transaction: result.op
            for result in self.outcome_lines.values()
            if result.transaction is not None and result.outcome != "repeat"
        }
        return known | {m.transaction: m.op for m in self.found.markers if m.transaction}

    def is_applied(self, op: str) -> bool:
        return op in self.markers

    # The checks.

    def histories(self) -> Iterator[Violation]:
        yield from self._wrong
        for op in self.markers.keys() - self.invoked.keys():
            yield Violation("history", f"rows of {op} are there, which no history mentions")

    def rows(self) -> Iterator[Violation]:
        for op, invoked in self.invoked.items():
            rows = self.markers.get(op)
            if rows:
                yield from _check_rows(op, invoked.changes, rows)
            if rows and invoked.must_abort:
                yield Violation("I2", f"{op} ({invoked.how}) had to abort, but it is there")

    def reported_outcomes(self) -> Iterator[Violation]:
        for op, result in self.outcome_lines.items():
            applied, expected = self.is_applied(op), bool(self.invoked[op].changes)
            if result.outcome == "committed" and expected and not applied:
                yield Violation("I4", f"{op} was told committed, and nothing of it is there")
            if result.outcome == "aborted" and applied:
                yield Violation("I4", f"{op} was told {result.error}, but it is there")
            if result.outcome == "repeat" and applied:
                yield Violation("keys", f"{op} was told to be a repeat, but it is there")
            if result.outcome == "surprise":
                yield Violation("told", f"{op} was told {result.error}")
        for request in self.status_lines:
            op = self.transactions.get(request.transaction)
            if op not in self.invoked or not self.invoked[op].changes:
                continue
            if request.status == "committed" and not self._has(op, request.transaction):
                yield Violation(
                    "I4", f"{request.transaction} was said committed: {op} is not there"
                )
            if request.status == "aborted" and self._has(op, request.transaction):
                yield Violation("I4", f"{request.transaction} was said aborted: {op} is there")

    def _has(self, op: str, transaction: str) -> bool:
        """Return whether this transaction of the operation was applied. It may have had several."""
        return any(m.transaction in (None, transaction) for m in self.markers.get(op, ()))

    def keys(self) -> Iterator[Violation]:
        applied: dict[str, set[str]] = defaultdict(set)
        for marker in self.found.markers:
            if marker.key is not None:
                applied[marker.key].add(marker.op)
        for key, ops in applied.items():
            if len(ops) > 1:
                yield Violation("keys", f"key {key} was applied by {', '.join(sorted(ops))}")
        for op, result in self.outcome_lines.items():
            if result.outcome != "repeat":
                continue
            key = self.invoked[op].key
            winners = self._winners(key)
            if result.first is not None and result.first not in winners:
                yield Violation("keys", f"{op} got the result of {result.first}, not of {winners}")
            names = [self._names(item) for item in winners]
            known = result.first is None and all(names)
            if known and not any(result.transaction in item for item in names):
                detail = (
                    f"{op} was told that {result.transaction} has key {key}, but {winners} have"
                )
                yield Violation("keys", detail)

    def _winners(self, key: str | None) -> list[str]:
        """The operations that may have taken the key: applied, or with nothing to apply."""
        return [
            op
            for op in self._by_key.get(key, ())
            if self.is_applied(op)
            or (not self.invoked[op].changes and self._may_have_committed(op))
        ]

    @cached_property
    def _by_key(self) -> dict[str | None, list[str]]:
        by_key: dict[str | None, list[str]] = defaultdict(list)
        for op, invoked in self.invoked.items():
            by_key[invoked.key].append(op)
        by_key.pop(None, None)
        return by_key

    def _may_have_committed(self, op: str) -> bool:
        result = self.outcome_lines.get(op)
        return result is None or result.outcome in ("committed", "unknown")

    def _names(self, op: str) -> set[str]:
        """Return the transactions that applied an operation, as far as they are known."""
        rows = self.markers.get(op, ())
        names = {self.committed.get((m.database, m.writer)) for m in rows}
        names |= {m.transaction for m in rows}
        if op in self.outcome_lines and not self.invoked[op].changes:
            names.add(self.outcome_lines[op].transaction)
        return {name for name in names if name is not None}

    @cached_property
    def committed(self) -> dict[tuple[str, int | None], str]:
        """The transaction of each branch that a commit record names."""
        return {
            (branch.database, branch.writer): record.transaction
            for record in self.found.records
            if record.verdict == "commit"
            for branch in record.branches
        }

    def statuses(self) -> Iterator[Violation]:
        """Check that a later status read never regresses from, or contradicts, an earlier one."""
        reads: dict[str, list[tuple[float, float, str]]] = defaultdict(list)
        for request in self.status_lines:
            reads[request.transaction].append((request.since, request.mono, request.status))
        for record in self.found.records:
            for began, ended in {record.first, record.last}:
                read = (began, ended, _STATUS.get(record.verdict, "undecided"))
                reads[record.transaction].append(read)
        for transaction, observations in reads.items():
            yield from _check_status_order(transaction, observations)

    def records(self) -> Iterator[Violation]:
        verdicts: dict[str, set[str]] = defaultdict(set)
        for record in self.found.records:
            verdicts[record.transaction].add(record.verdict)
            if record.verdict not in _STATUS and not self._is_relay_round(record):
                yield Violation("I3", f"the log holds {record.verdict} under {record.transaction}")
            is_purged = record.last[0] < self.found.last_scan
            if is_purged and record.transaction >= self.found.horizon:
                yield Violation("I9", f"the record of {record.transaction} went above the horizon")
            op = self.transactions.get(record.transaction)
            if op not in self.invoked or not self.invoked[op].changes:
                continue
            if record.verdict == "commit" and not self._has(op, record.transaction):
                yield Violation("I4", f"{record.transaction} commits in the log: {op} is not there")
            if record.verdict == "abort" and self._has_named(op, record.transaction):
                yield Violation("I3", f"{record.transaction} aborts in the log, but {op} is there")
        for transaction, distinct in verdicts.items():
            if len(distinct) > 1:
                yield Violation("I3", f"the log held {' and '.join(distinct)} under {transaction}")

    def _is_relay_round(self, record: Recorded) -> bool:
        """Return whether a record is that of a relay, which alone has a last resource."""
        is_of_client = record.transaction in self.transactions
        return self.evidence.options.outbox and record.verdict == "delegated" and not is_of_client

    def _has_named(self, op: str, transaction: str) -> bool:
        return any(m.transaction == transaction for m in self.markers.get(op, ()))

    def decisions(self) -> Iterator[Violation]:
        """Check that rows and commit records match, by the servers' transaction ids."""
        writers = {(m.database, m.writer) for m in self.found.markers}
        writers |= {(DATABASES[0], writer) for writer in self.found.other_writers}
        writers |= {(DATABASES[0], row.writer) for row in self.found.consumed}
        for branch, transaction in self.committed.items():
            if branch not in writers:
                where, _ = branch
                yield Violation("I1", f"{transaction} commits, but not its rows in {where}")
        if self.found.longest_gap > MAX_SCAN_GAP_SECONDS:
            return
        commits = {item.transaction for item in self.found.records if item.verdict == "commit"}
        for op, rows in self.markers.items():
            request = self.invoked.get(op)
            branches = {m.database for m in rows}
            if request is not None and request.sends:
                branches.add(DATABASES[0] if self.evidence.options.outbox else EVENTS)
            if len(branches) < 2 and not (request is not None and request.publishes):
                continue  # one phase: the database's own commit was the decision
            # A MySQL row has no writer, so only a transaction id in the row names its record.
            by = {self.committed.get((m.database, m.writer)) for m in rows if m.writer is not None}
            named = {m.transaction for m in rows if m.writer is None and m.transaction}
            by |= {name if name in commits else None for name in named}
            if by == {None}:
                yield Violation("I5", f"{op} is there without a record that commits it")
            elif len(by) > 1:
                yield Violation("I1", f"{op} is there by several decisions: {by}")

    def deadlocks(self) -> Iterator[Violation]:
        """Check the cycles that no fault disturbed, from their first lock until they were overdue.

        A fault may delay the detector, or release a lock that its client still believes it holds.
        """
        disturbed = [
            (fault.mono, fault.mono + fault.seconds + HEALING_SECONDS)
            for fault in self.evidence.faults
            if fault.kind not in HARMLESS_FAULTS
        ]
        disturbed.append((self.found.calm_until or math.inf, math.inf))
        for cycle in find_timed_out_cycles(self.evidence):
            first_lock = min(wait.held_since for wait in cycle.waits)
            overdue = cycle.since + MAX_CYCLE_SECONDS
            if not any(start < overdue and first_lock < end for start, end in disturbed):
                ops = ", ".join(wait.op for wait in cycle.waits)
                yield Violation("deadlock", f"{ops} waited for each other {cycle.seconds:.1f} s")

    def left_behind(self) -> Iterator[Violation]:
        prepared = Counter(self.found.prepared)
        for gid in self.found.planted:
            if prepared.pop(gid, 0) != 1:
                yield Violation("I8", f"{gid}, which is not ours, is gone")
        for gid in prepared:
            ours = gid.startswith((f"sp:{self.found.log}:", f"syncpoint1:{self.found.log}:"))
            yield Violation("I7" if ours else "I8", f"{gid} is prepared still")
        for row in self.found.locked:
            yield Violation("I7", f"{row} is still locked")

    def money(self) -> Iterator[Violation]:
        moved: Counter[tuple[str, int]] = Counter()
        for marker in self.found.markers:
            moved[marker.database, marker.account] += marker.amount
        total = 0
        for database in DATABASES:
            for account, balance in self.found.balances[database].items():
                total += balance - BALANCE
                expected = BALANCE + moved[database, account]
                if balance != expected:
                    yield Violation(
                        "money", f"account {account} of {database} has {balance}, not {expected}"
                    )
        if total:
            yield Violation("money", f"there is {total:+} in all accounts together")

    def snapshots(self) -> Iterator[Violation]:
        expected = BALANCE * sum(len(accounts) for accounts in self.found.balances.values())
        lines = find_snapshots(self.evidence)
        for line in lines:
            if line.is_surprise:
                yield Violation("told", f"a snapshot raised {line.error}")
            elif line.total is not None and line.total != expected:
                when = f"from {line.since:.3f} to {line.mono:.3f}"
                yield Violation("I12", f"the total is off by {line.total - expected:+} {when}")
        healed = max((item.mono + item.seconds for item in self.evidence.faults), default=math.inf)
        has_total = any(line.total is not None and line.since < healed for line in lines)
        if self.evidence.options.reader and not has_total:
            errors = Counter(line.error for line in lines if line.error).most_common(3)
            yield Violation("evidence", f"no snapshot succeeded among the faults: {errors}")

    def topic(self) -> Iterator[Violation]:
        for name, detail in check_records(self.found, self.invoked, self.markers):
            yield Violation(name, detail)

    def reads(self) -> Iterator[Violation]:
        reads = find_reads(self.evidence)
        for name, detail in check_reads(reads, self.found.sent, self.markers):
            yield Violation(name, detail)

    def processes(self) -> Iterator[Violation]:
        last = {item.name: item.lines[-1] for item in self.evidence.histories if item.lines}
        for exited in self.evidence.exits:
            if exited.how not in ("killed", "ended", "stopped"):
                yield Violation("told", f"process {exited.name} {exited.how}")
            begun = exited.has_history and (exited.how != "stopped" or exited.name in last)
            if exited.how != "killed" and begun and not isinstance(last.get(exited.name), Ended):
                yield Violation(
                    "history", f"{exited.name} {exited.how}, but its history does not end"
                )

    def end(self) -> Iterator[Violation]:
        found = self.found
        if found.recover_exit:
            yield Violation("I6", f"`syncpoint recover` left with {found.recover_exit}")
        if found.is_outbox_stalled:
            yield Violation("I6", "the relays did not publish the backlog after the faults")
        if found.relay_exit:
            yield Violation("I6", f"`syncpoint outbox relay --once` exited with {found.relay_exit}")
        options = self.evidence.options
        if options.leaderless:  # ordinary rounds publish most records, after the long outages
            if not any(fault.detail.startswith(MARKER_LOST) for fault in self.evidence.faults):
                yield Violation("marker", "none was lost")
        elif options.direct and found.direct_rows <= MIN_DIRECT_SHARE * len(found.sent):
            yield Violation("direct", f"only {found.direct_rows} of {len(found.sent)}")
        if not found.calm_commits:
            yield Violation("I6", "nothing was committed after the faults had ended")
        if found.close_seconds > MAX_CLOSE_SECONDS:
            yield Violation("I6", f"a process took {found.close_seconds:.0f} s to end")
        if found.markers_unpurged:
            yield Violation("purge", f"{found.markers_unpurged} rows remain")
        for incident in found.incidents:
            yield Violation("person", incident)
        for fault in self.evidence.faults:
            if fault.error:
                yield Violation("history", f"the fault {fault.kind} failed itself: {fault.error}")


_STATUS = {"commit": "committed", "abort": "aborted"}
_RANKS = {"undecided": 0, "committed": 1, "aborted": 1, "forgotten": 2}


def _check_rows(op: str, changes: tuple[Change, ...], rows: list[Marker]) -> Iterator[Violation]:
    counts = Counter(row.change for row in rows)
    missing = [number for number in range(len(changes)) if not counts[number]]
    if missing:
        lost = ", ".join(f"{changes[n].database} {changes[n].amount:+}" for n in missing)
        yield Violation("I1", f"of {op} only a part is there: {lost} is not")
    for number, count in counts.items():
        if count > 1:
            yield Violation("once", f"change {number} of {op} is there {count} times")
    if len({row.transaction for row in rows}) > 1:
        yield Violation("once", f"{op} is there by two of its transactions")
    for row in rows:
        intended = changes[row.change] if row.change < len(changes) else None
        if intended != Change(row.database, row.account, row.amount):
            yield Violation("money", f"change {row.change} of {op} is another than intended")


def _check_status_order(
    transaction: str, reads: Iterable[tuple[float, float, str]]
) -> Iterator[Violation]:
    by_end = sorted(reads, key=lambda read: read[1])
    earlier: set[str] = set()
    position = 0
    for began, _, status in sorted(by_end):
        while by_end[position][1] < began:
            earlier.add(by_end[position][2])
            position += 1
        for previous in earlier:
            less = _RANKS[status] < _RANKS[previous]
            if less or (_RANKS[status] == _RANKS[previous] and status != previous):
                yield Violation("I11", f"{transaction} was {previous}, and later {status}")
    # Overlapping reads must agree too.
    if len({status for _, _, status in by_end} & {"committed", "aborted"}) > 1:
        yield Violation("I11", f"{transaction} was said committed and aborted")
