"""A client of a decision log that runs named operations on a fixed set of ids.

Earlier releases run this file as a program, so it imports nothing from the tests.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack
from uuid import UUID

import psycopg

from syncpoint.coordinator import model
from syncpoint.coordinator.errors import LogUnavailable, ProtocolError
from syncpoint.coordinator.log import base, journal, open_log
from syncpoint.coordinator.model import Verdict
from syncpoint.coordinator.stores.operations import Delete, KVTransaction, Put

# With random ids, a key could share its lock with another one, which would hide a missing lock.
NOW_MS = 4 * 10**12
LATER_MS = NOW_MS + 10**6
TICKET, TXN, HORIZON, RIVAL, THIRD, RUN, RIVAL_RUN = (
    model.id_floor(NOW_MS + offset)[:-1] + "1" for offset in range(7)
)
MEMBER = "0" * 16
BRANCHES = ("1" * 16, "2" * 16)
LAST_RESOURCE = "3" * 16
KEY = model.Claim("key", "order")
LOCK = model.HeldLock("stock", TICKET)
START = model.SagaStart("order", RUN, "place_order")

_TIMEOUTS = (
    "ATTEMPT_SECONDS",
    "LOCK_TIMEOUT_SECONDS",
    "MAX_FREEZE_SECONDS",
    "REQUEST_SECONDS",
    "_ATTEMPT_SECONDS",
)
# Of these purges, only the effect on the data is compared. Their counts only end a caller's loop.
_UNCOUNTED_PURGES = {
    # A saga is purged in two writes, and counts for the client that makes the second.
    "zookeeper": ("purge_saga",),
    # So it is here. Consul also accepts the deletion of a missing key, so both clients count it.
    "consul": ("purge_",),
}


def extend_timeouts(assign=setattr):
    """Keep a held request from timing out, after which its retry would find its own write."""
    packages = ("syncpoint.coordinator.log.", "syncpoint.coordinator.stores.")
    for name, module in list(sys.modules.items()):
        if name.startswith(packages):
            for constant in vars(module).keys() & _TIMEOUTS:
                assign(module, constant, 60.0)


class Client:
    """Each public method of `Operations` and each key of `Proposals` is an operation.

    A participant's own transaction can also record a proposal: `colocated NAME` does that in one
    statement, and `staged NAME` with a check on a second connection.
    """

    def __init__(self, url, name):
        self.name = name
        self.log, _ = open_log(url)
        self._resources = AsyncExitStack()
        self._uncounted_purges = _UNCOUNTED_PURGES.get(url.partition(":")[0], ())

    async def __aenter__(self):
        identity = await self.log.open()
        self._resources.push_async_callback(self.log.close)
        self.proposals = build_proposals(identity.id, self.name)
        self.operations = Operations(self.log, self.proposals, self.name)
        return self

    async def __aexit__(self, *exception):
        await self._resources.aclose()

    async def connect_participant(self, url):
        """Open the connections with which a participant in the log's database writes."""
        self._branch, self._verifier = [
            await self._resources.enter_async_context(
                await psycopg.AsyncConnection.connect(url, autocommit=True, prepare_threshold=None)
            )
            for _ in range(2)
        ]

    async def run(self, operation):
        """Run an operation, and return its result as text."""
        self._forget_history()
        form, _, name = operation.rpartition(" ")
        try:
            if form:
                return await self._record_in_branch(name, is_staged=form == "staged")
            if name in self.proposals:
                return repr(await self.log.propose(self.proposals[name]))
            result = await getattr(self.operations, name)()
            return "purged" if name.startswith(self._uncounted_purges) else repr(result)
        except (ProtocolError, journal.SagaUndecided) as error:
            return type(error).__name__

    def _forget_history(self):
        """Keep the client from noticing that the test has reset the log."""
        if not hasattr(self.log, "_proposals"):
            return
        self.log._proposals._horizon = b""
        store = self.log._client
        if hasattr(store, "continuity"):
            store.continuity._record = b""
        cache = getattr(store, "_compared", {})
        if any(entry.pair.value == UUID(HORIZON).bytes for entry in cache.values()):
            cache.clear()

    async def _record_in_branch(self, name, *, is_staged):
        write = self.log.build_write(self.proposals[name])
        try:
            async with self._branch.transaction():
                if not is_staged:
                    await self._branch.execute(f"SELECT {write('true')}")
                    return "committed"
                await self._branch.execute(write.lock_sql())
                verified = await self._verifier.execute(write.verify_sql())
                verified.nextset()
                if await verified.fetchone() != (True,):
                    return "rejected"
                await self._branch.execute(write.insert_sql())
                return "committed"
        except psycopg.Error as error:
            if error.sqlstate not in ("SP001", "23505"):
                raise
            return "rejected"


def build_proposals(log_id, author):
    """Return the proposals by name. Their descriptions show in a record which client wrote it."""

    def branch(transaction, id):
        return model.Branch(model.Xid(log_id, MEMBER, transaction, id), f"database{id[0]}")

    def commit(transaction=TXN, *, is_delegated=False, **extras):
        branches = tuple(branch(transaction, id) for id in BRANCHES)
        if is_delegated:
            last = branch(transaction, LAST_RESOURCE)
            decision = model.Decision(Verdict.DELEGATED, branches, last)
        else:
            decision = model.Decision(Verdict.COMMIT, branches)
        return base.Proposal(transaction, decision, description=author.encode(), **extras)

    step = journal.step_claim(RUN, "1", "do")
    proposals = {
        "abort": base.Proposal(TXN, model.ABORT, description=author.encode()),
        "commit": commit(),
        "commit_key": commit(claims=(KEY,)),
        "commit_step": commit(claims=(step,)),
        "commit_saga": commit(sagas=(START,)),
        "commit_lock": commit(locks=(LOCK,)),
        "delegate": commit(is_delegated=True),
        "delegate_key": commit(is_delegated=True, claims=(KEY,), sagas=(START,)),
        "rival_key": commit(RIVAL, claims=(KEY,)),
        "other_key": commit(THIRD, claims=(model.Claim("key", "other"),)),
    }
    if hasattr(model, "CarriedEntry"):
        entry = model.CarriedEntry(RUN, 1, b"step")
        proposals["commit_entry"] = commit(claims=(step,), entry=entry)
    return proposals


class Operations:
    """The operations other than a single proposal."""

    def __init__(self, log, proposals, author):
        self._log = log
        self._proposals = proposals
        self._author = author
        self.member_store = None
        """The client for heartbeats, if the test has opened one."""

    async def while_frozen(self):
        """Do nothing. A test replaces this to hold a freeze open."""

    # Decisions.

    def abort_in_batch(self):
        """Abort in one request with another transaction's keyed commit."""
        proposals = self._proposals["abort"], self._proposals["other_key"]
        return asyncio.gather(*map(self._log.propose, proposals))

    async def freeze(self):
        """Read the record twice in one freeze. As a snapshot does, repeat a freeze that ended."""
        while True:
            try:
                async with self._log.freeze() as freeze:
                    before = await freeze.read([TXN])
                    await self.while_frozen()
                    after = await freeze.read([TXN])
                    if not await freeze.validate():
                        continue
                    if freeze.is_optimistic:  # it detects only new records and a new horizon
                        return _omit_progress(before[TXN]), _omit_progress(after[TXN])
                    return before, after
            except LogUnavailable as error:
                if "could not be frozen" not in str(error):
                    raise

    def answer_commit(self):
        return self._log.record_answer(TXN, Verdict.COMMIT)

    def answer_abort(self):
        return self._log.record_answer(TXN, Verdict.ABORT)

    def finish_first(self):
        return self._finish(BRANCHES[:1])

    def finish_second(self):
        return self._finish(BRANCHES[1:])

    def finish(self):
        return self._finish(BRANCHES)

    def _finish(self, branches):
        return self._log.finish([base.CompletionRecord(TXN, id) for id in branches])

    def raise_horizon(self):
        return self._log.raise_horizon(HORIZON)

    def purge_records(self):
        return self._log.forget(10)

    def purge_keys(self):
        return self._log.forget_keys(10, since_ms=0, before_ms=LATER_MS)

    # Idempotency keys and locks.

    def attempt(self):
        return self._name_attempt(KEY, TXN, None)

    def rival_attempt(self):
        return self._name_attempt(KEY, RIVAL, None)

    def next_attempt(self):
        return self._name_attempt(KEY, RIVAL, TXN)

    def rival_next_attempt(self):
        return self._name_attempt(KEY, THIRD, TXN)

    def attempt_in_batch(self):
        return self._run_in_batch(self.attempt())

    def rival_attempt_in_batch(self):
        return self._run_in_batch(self.rival_attempt())

    def next_attempt_in_batch(self):
        return self._run_in_batch(self.next_attempt())

    def _run_in_batch(self, operation):
        """Add an attempt and a saga start that the other client neither writes nor purges."""
        id = model.id_floor(LATER_MS + (1 if self._author == "holder" else 2))
        return asyncio.gather(
            operation,
            self._name_attempt(model.Claim("key", self._author), id, None),
            self._log.start_saga(model.SagaStart(self._author, id, START.definition)),
        )

    def lock(self):
        return self._name_attempt(LOCK.claim, TICKET, None)

    def take_over_lock(self):
        return self._name_attempt(LOCK.claim, RIVAL, TICKET)

    def rival_take_over_lock(self):
        return self._name_attempt(LOCK.claim, THIRD, TICKET)

    async def _name_attempt(self, claim, transaction, expected):
        """As a keyed call does, repeat a rejected attempt if its key has become free since."""
        attempt = base.KeyAttempt(transaction, 1000, MEMBER)
        while True:
            state = await self._log.name_attempt(claim, attempt, expected)
            if expected is not None or state != base.KeyState():
                return state

    # Sagas.

    def start(self):
        return self._log.start_saga(START, b"first")

    def rival_start(self):
        return self._log.start_saga(model.SagaStart(START.saga, RIVAL_RUN, START.definition))

    def append(self):
        return self._log.append(RUN, 1, self._author.encode())

    def append_next(self):
        return self._log.append(RUN, 2, b"next")

    def end(self):
        return self._log.append(RUN, 1, b"end", ended_ms=NOW_MS)

    def set_due_time(self):
        return self._log.set_due_time(RUN, 1, LATER_MS)

    def set_later_due_time(self):
        return self._log.set_due_time(RUN, 1, LATER_MS + 1)

    def claim(self):
        return self._log.claim_runs([journal.SagaRun(START, 1, None, LATER_MS)])

    def reconcile(self):
        return self._log.reconcile_due_times(None, 10)

    def purge_saga(self):
        return self._log.forget_sagas(10, ended_before_ms=LATER_MS)

    def purge_saga_but_keep_id(self):
        return self._log.forget_sagas(10, ended_before_ms=LATER_MS, keep=lambda *_: b"kept")

    def purge_id(self):
        return self._log.forget_ids(1, ended_before_ms=LATER_MS)

    # Metadata.

    def exchange(self):
        return self._log.exchange("name", self._author, None)

    def set_metadata(self):
        return self._log.set_metadata("name", f"set by {self._author}")

    def decide_as_operator(self):
        decision = base.OperatorDecision(TXN, Verdict.COMMIT, "", self._author, NOW_MS)
        return self._log.record_operator_decision(decision)

    def register(self):
        return self._log.register("database", self._author, NOW_MS)

    def sweep(self):
        return self._log.swept("database", TXN, NOW_MS + 1)

    def sweep_later(self):
        return self._log.swept("database", RIVAL, NOW_MS + 2)

    def report(self):
        return self._log.report(base.Incident("gid", "database", None, self._author, NOW_MS))

    # Members.

    async def send_heartbeat(self):
        put = Put(b"log/member/one", self._author.encode())
        await self.member_store.perform(KVTransaction(then=(put,)))

    async def leave(self):
        await self.member_store.perform(KVTransaction(then=(Delete(b"log/member/one"),)))


def _omit_progress(reading):
    record = reading.record
    return record and (record.decision, record.description), reading.horizon


async def serve(log_url, database_url, name):
    """Run one operation for each line of input, and print its result."""
    client = Client(log_url, name)
    extend_timeouts()
    async with client:
        await client.connect_participant(database_url)
        print("open", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(await client.run(line.strip()), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
