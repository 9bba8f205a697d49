"""Each release check detects an adapter with the leak that it is meant for."""

from __future__ import annotations

import pytest

from syncpoint.adapter import Vote, VoteKind, require_transaction
from syncpoint.participants import conformance
from syncpoint.testing import Memory
from tests.support.participants.memory_harness import MemoryHarness

LEAKS = {
    ("commit", "prepared"): conformance.check_releases_after_commit,
    ("rollback", "open"): conformance.check_releases_after_rollback,
    ("rollback", "prepared"): conformance.check_releases_after_rollback,
    ("commit", "read-only"): conformance.check_releases_after_read_only_vote,
    ("rollback", "read-only"): conformance.check_releases_after_read_only_vote,
    ("one-phase", "open"): conformance.check_releases_after_one_phase_commit,
    ("one-phase", "reading"): conformance.check_releases_after_one_phase_commit,
    ("rollback", "aborted"): conformance.check_releases_after_aborted_vote,
    ("close", "open"): conformance.check_releases_on_close,
    ("close", "prepared"): conformance.check_releases_on_close,
}
"""The call and the branch state in which a connection leaks, and the check that must fail."""


class LeakingMemory(Memory):
    """Holds a connection for each branch, and keeps it on one call in one state."""

    def __init__(self, store, leak):
        super().__init__("stock", store)
        self.connections = {}
        self._leak = leak

    async def _enlist(self, transaction):
        branch = await super()._enlist(transaction)
        self.connections.setdefault(branch, "reading")
        return branch

    async def _put(self, transaction, key, value):
        await super()._put(transaction, key, value)
        self.connections[self._xids[transaction].branch] = "open"

    def _end(self, call, branch):
        if (call, self.connections.get(branch)) != self._leak:
            self.connections.pop(branch, None)

    async def prepare(self, xid):
        if "invalid" in self._open_branches.get(xid.branch, ()):
            vote = Vote(VoteKind.ABORTED, reason="an invalid key was written")
        else:
            vote = await super().prepare(xid)
        self.connections[xid.branch] = vote.kind.value
        return vote

    async def commit(self, branch):
        self._end("commit", branch.id)
        return await super().commit(branch)

    async def rollback(self, branch):
        self._end("rollback", branch.id)
        return await super().rollback(branch)

    async def commit_one_phase(self, branch):
        self._end("one-phase", branch.id)
        return await super().commit_one_phase(branch)

    async def close(self):
        for branch in list(self.connections):
            self._end("close", branch)
        await super().close()


class LeakingHarness(MemoryHarness):
    def __init__(self, leak=None):
        super().__init__()
        self._leak = leak

    def participant(self):
        return LeakingMemory(self.store, self._leak)

    async def fail(self, participant):
        await participant.put("invalid", True)

    async def connections_in_use(self, participant):
        return len(participant.connections)


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """These adapters release immediately or never."""
    monkeypatch.setattr(conformance, "RELEASE_SECONDS", 0.0)


def test_every_release_check_has_a_planted_leak() -> None:
    assert set(LEAKS.values()) == set(conformance.RELEASE_CHECKS)


@pytest.mark.parametrize("leak", LEAKS, ids="-".join)
async def test_planted_leak_fails_only_its_check(leak: tuple[str, str]) -> None:
    for check in conformance.RELEASE_CHECKS:
        if check is LEAKS[leak]:
            with pytest.raises(AssertionError, match="1 still in use after"):
                await check(LeakingHarness(leak))
        else:
            await check(LeakingHarness(leak))


async def test_adapter_that_awaits_its_own_decision_fails_service_check() -> None:
    with pytest.raises(AssertionError, match="1 still in use after commit by another process"):
        await conformance.check_releases_when_finished_elsewhere(LeakingHarness())


async def test_harness_that_never_counts_a_connection_fails() -> None:
    class ZeroHarness(LeakingHarness):
        async def connections_in_use(self, participant):
            return 0

    with pytest.raises(AssertionError, match="must count the connection of an open branch"):
        await conformance.check_releases_after_commit(ZeroHarness())


@pytest.mark.parametrize("check", conformance.RELEASE_CHECKS, ids=lambda check: check.__name__)
async def test_release_in_after_end_callback_passes(check: conformance.ReleaseCheck) -> None:
    class CallbackHarness(MemoryHarness):
        in_use = 0

        async def read(self, participant):
            self._check_out()
            await super().read(participant)

        async def write(self, participant):
            self._check_out()
            await super().write(participant)

        def _check_out(self):
            self.in_use = 1
            require_transaction("use()").after_end(lambda _: setattr(self, "in_use", 0))

        async def connections_in_use(self, participant):
            return self.in_use

    await check(CallbackHarness())


@pytest.mark.parametrize("check", conformance.CHECKS, ids=lambda check: check.__name__)
async def test_checks_need_only_the_harness_of_0_2_0(check: conformance.Check) -> None:
    class FourMethods:
        def __init__(self, harness):
            for name in ("participant", "write", "read", "count"):
                setattr(self, name, getattr(harness, name))

    await check(FourMethods(MemoryHarness()))
