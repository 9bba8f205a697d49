"""Match the remote calls of a step's or compensation's attempt with those of earlier attempts.

A call without an id gets the id `STEP/remote:SERVICE/FUNCTION:DIGEST:NUMBER:TRY`. The digest is
that of the arguments, the number counts equal calls in the attempt, and `choose_remote_id` adds the
last part. The rest is the call's *prefix*.

An idempotency key does not change that form, so that code without the key still finds the saga. The
key's digest is stored in the parent's link instead, and a later call with that key reuses the
link's prefix. For a link without one, the key is computed from the child's recorded arguments.

A call that may duplicate an earlier one is rejected before it starts, which parks the parent.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable
from itertools import count

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.journal import Journal, SagaRun

from ...core.model import ChildLinked, SagaFinished, SagaState
from ...definition.remote import RemoteDefinition
from ...definition.saga import CallKey
from ...journal.retention import read_start_record
from ...journal.store import find_run, read_entries

REORDER_SECONDS = 5.0
"""How long a new call waits for its attempt's concurrent tasks to repeat the earlier calls."""


class RemoteCallHistory:
    """The calls of one remote saga by all attempts of one step or compensation.

    It is shared by those attempts, because one that has timed out may still be making calls.

    Args:
        journal: The log's journals.
        remote: The remote saga.
        base: The part of each id that precedes the digest.
        links: All links of the parent.
    """

    def __init__(
        self, journal: Journal, remote: RemoteDefinition, base: str, links: Iterable[ChildLinked]
    ) -> None:
        self._journal = journal
        self._remote = remote
        self._base = base
        self._prefixes: set[str] = set()
        self._by_key: defaultdict[str, list[str]] = defaultdict(list)
        self._without_key: dict[str, str] = {}
        """The latest saga id of each prefix that has no recorded key."""
        self._latest: dict[str, str] = {}
        """The latest saga id of each prefix that has been called."""
        self._compensated: set[str] = set()
        """The saga ids that are known to be compensated."""
        self._checking = asyncio.Lock()
        """Held by the one new call that reads the log, or waits for `_repeated`."""
        self._repeated = asyncio.Event()
        self._waited: dict[str, float] = {}
        """The seconds that cancelled calls have waited for the repeat of each prefix."""
        own = {link.saga.rpartition(":")[0]: link for link in links if link.saga.startswith(base)}
        for prefix, link in own.items():
            self._prefixes.add(prefix)
            self._latest[prefix] = link.saga
            if link.key:
                self._by_key[link.key].append(prefix)
            else:
                self._without_key[prefix] = link.saga

    async def choose_prefix(self, key: CallKey, digest: str, used: set[str]) -> str:
        """Return the first prefix with this key that is not in the attempt's `used`, and add it.

        Raises:
            ConfigurationError: An earlier call may be this one, but its key cannot be determined.
        """
        unknown = ""
        if self._find_unused(key, used) is None:
            unknown = await self._adopt_call_without_key(key, digest)
        prefix = self._find_unused(key, used)
        if prefix is None and unknown:
            raise ConfigurationError(
                f"an earlier attempt called {self._remote.full_name} without an idempotency key, "
                f"as saga {unknown}, whose arguments were purged or no longer fit: check whether "
                "that was this call, and use `syncpoint sagas succeed` or `fail` on the parent"
            )
        if prefix is None:
            numbered = (f"{self._base}{digest}:{number}" for number in count())
            prefix = next(each for each in numbered if each not in self._prefixes)
            self._prefixes.add(prefix)
            self._by_key[key.digest].append(prefix)
        used.add(prefix)
        return prefix

    def _find_unused(self, key: CallKey, used: Container[str]) -> str | None:
        return next((prefix for prefix in self._by_key[key.digest] if prefix not in used), None)

    async def _adopt_call_without_key(self, key: CallKey, digest: str) -> str:
        """Give the key to a matching call that has none. Return any saga that may be that call."""
        calls = self._without_key
        equal = f"{self._base}{digest}:"
        unknown = ""
        for prefix, saga in sorted(calls.items(), key=lambda call: not call[0].startswith(equal)):
            is_match = await self._has_key(saga, key, has_digest=prefix.startswith(equal))
            if is_match is None:
                unknown = saga
            elif is_match and calls.pop(prefix, None) is not None:  # another task may have taken it
                self._by_key[key.digest].append(prefix)
                break
        return unknown

    async def _has_key(self, saga: str, key: CallKey, *, has_digest: bool) -> bool | None:
        """Return whether a saga's arguments have this key, or None if that cannot be determined.

        An equal digest decides only if the arguments cannot be read, because it omits secrets.
        """
        if (run := await find_run(self._journal, saga)) is None:
            return has_digest
        body = read_start_record(run.start)
        is_match = (
            None if run.is_forgotten else key.matches(body.arguments, body.optional_arguments)
        )
        return True if is_match is None and has_digest else is_match

    async def add_call_with_key(self, key: CallKey, saga: str) -> None:
        """Record a call whose id has the prefix that `choose_prefix` returned.

        Raises:
            ConfigurationError: The call is new, and its attempt has used the key for a saga that
                has not ended.
        """
        prefix = saga.rpartition(":")[0]
        prefixes = self._by_key[key.digest]
        if prefix not in self._latest and (position := prefixes.index(prefix)):
            earlier = self._latest.get(prefixes[position - 1])
            run = None if earlier is None else await find_run(self._journal, earlier)
            if run is None or not (run.is_forgotten or run.ended_ms is not None):
                raise ConfigurationError(
                    f"{self._remote.full_name} was not called again: this attempt has a call with "
                    "the same idempotency_key that has not ended, so both would run. Give "
                    "different calls different keys. To retry a call, let the step or compensation "
                    "raise: its next attempt finds the first saga"
                )
        self._latest[prefix] = saga

    def note_if_repeated(self, prefix: str, used: set[str]) -> None:
        """Add an earlier call's prefix to `used`, so that no new call waits for its log reads."""
        if prefix in self._latest:
            used.add(prefix)
            self._waited.pop(prefix, None)
            self._repeated.set()

    async def add_call_without_key(self, saga: str, used: set[str], timeout: float | None) -> None:
        """Record a call, and add its prefix to the attempt's `used`.

        Args:
            saga: The call's saga id.
            used: The prefixes of the attempt's calls.
            timeout: The attempt's timeout, which must not expire while the call is checked.

        Raises:
            ConfigurationError: The call is new, and may be an earlier one with other arguments.
        """
        prefix = saga.rpartition(":")[0]
        if prefix not in self._latest:
            seconds = REORDER_SECONDS if timeout is None else min(REORDER_SECONDS, timeout / 2)
            await self._wait_for_repeats(used, asyncio.get_running_loop().time() + seconds)
        used.add(prefix)
        self._prefixes.add(prefix)
        self._latest[prefix] = self._without_key[prefix] = saga
        self._repeated.set()

    async def _wait_for_repeats(self, used: set[str], deadline: float) -> None:
        """Return once the attempt has repeated every earlier call that was not compensated."""
        async with self._checking:
            while (prefix := self._find_unrepeated(used)) is not None:
                earlier = self._latest[prefix]
                if await self._is_compensated(earlier):
                    self._compensated.add(earlier)
                    continue
                try:
                    await self._wait_for_repeat(prefix, used, deadline)
                except TimeoutError:
                    raise ConfigurationError(
                        f"{self._remote.full_name} was not called: an earlier attempt called it "
                        f"with other arguments, as saga {earlier}, so one call might run twice. "
                        "Say which arguments identify a call, with "
                        "@sagas.remote(..., idempotency_key=...)"
                    ) from None

    async def _wait_for_repeat(self, prefix: str, used: set[str], deadline: float) -> None:
        loop = asyncio.get_running_loop()
        start = loop.time()
        waited = self._waited.pop(prefix, 0.0)
        try:
            async with asyncio.timeout_at(deadline - waited):
                while prefix not in used:
                    self._repeated.clear()
                    await self._repeated.wait()
        except asyncio.CancelledError:
            # Otherwise a short timeout around the call would make the step retry indefinitely.
            self._waited[prefix] = waited + loop.time() - start
            raise

    def _find_unrepeated(self, used: set[str]) -> str | None:
        if len(used) >= len(self._latest):
            return None
        for prefix, saga in self._latest.items():
            if prefix not in used and saga not in self._compensated:
                return prefix
        return None

    async def _is_compensated(self, saga: str) -> bool:
        """Return False also for a saga that the log lacks, since its start may be in flight."""
        run = await find_run(self._journal, saga)
        return run is not None and await find_compensated_end(self._journal, run) is not None


async def find_compensated_end(journal: Journal, run: SagaRun) -> SagaFinished | None:
    """Return the final event of a saga that was compensated, or None for any other saga."""
    if run.is_forgotten:
        is_compensated = read_start_record(run.start).state == SagaState.COMPENSATED
        return SagaFinished(SagaState.COMPENSATED) if is_compensated else None
    entries = await read_entries(journal, run.start.run, run.entries - 1) if run.ended_ms else []
    done = entries[-1].events[-1] if entries else None
    return done if isinstance(done, SagaFinished) and done.state is SagaState.COMPENSATED else None
