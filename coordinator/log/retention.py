"""Retention periods, which make every purge respect the settings of the data's writer.

Processes that share a log can have different retention settings. Without these periods, a process
with a short setting would purge decisions, idempotency keys and sagas that another still needs.

Before a process writes data, it records a period in the log's metadata: data from before a certain
time must be kept for at least its setting. That time is about a minute ahead. Further writes renew
it in the background, and an idle process does nothing. A purge deletes only the data that has
outlived both the purger's own setting and every period that includes it.

A period has no beginning, so it also protects data that was written before any period. It
ends once no process renews it, and later data then expires by the remaining, shorter settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from ..errors import LogFull, LogUnavailable
from ..model import TransactionId, id_time_ms
from ..runtime.scheduling import run_background_job, system_ms
from .base import Log, for_background
from .check import TOLERANCE_MS
from .journal import Journal

if TYPE_CHECKING:
    from ..config import Settings

METADATA_NAME = "\tretention"
SAGA_SETTINGS = ("saga_retention", "saga_id_retention")
SETTINGS = ("retention", "key_retention", *SAGA_SETTINGS)

LEASE_MS = 60_000
"""How far ahead a period ends. It is renewed when half of that is left."""
_MARGIN_MS = 10_000
"""A writer waits for the renewal if less than this is left."""


class RetentionPeriod(msgspec.Struct, frozen=True):
    """The request to keep data from before `until_ms` for `retention_ms`. It is stored as JSON.

    Attributes:
        setting: The one of `SETTINGS` that applies to the data.
        sagas_ended_ms: A time by which all sagas from before `until_ms` had ended, once known.
    """

    setting: str
    retention_ms: int
    until_ms: int
    sagas_ended_ms: int | None = None

    @property
    def end_ms(self) -> int | None:
        """The latest timestamp of its data, if known. A saga's timestamp is the time of its end."""
        return self.sagas_ended_ms if self.setting in SAGA_SETTINGS else self.until_ms

    def includes(self, other: RetentionPeriod) -> bool:
        """Return whether this period makes `other` redundant."""
        return (
            self.setting == other.setting
            and self.retention_ms >= other.retention_ms
            and self.until_ms >= other.until_ms
        )


class TimeRange(NamedTuple):
    """The Unix times from `since_ms` up to, but excluding, `before_ms`."""

    since_ms: int
    before_ms: int


def merge_periods(periods: Iterable[RetentionPeriod]) -> list[RetentionPeriod]:
    """Drop the redundant periods, which leaves at most one for each value of a setting."""
    merged: list[RetentionPeriod] = []
    for period in periods:
        if not any(kept.includes(period) for kept in merged):
            merged = [*(kept for kept in merged if not period.includes(kept)), period]
    return merged


def find_expired_ranges(
    periods: Iterable[RetentionPeriod], retention_ms: int, present_ms: int
) -> list[TimeRange]:
    """Return the times whose data may be purged, in order. The first range always starts at 0."""
    protected = [(present_ms - retention_ms, present_ms)]
    for period in periods:
        end_ms = present_ms if period.end_ms is None else period.end_ms
        if present_ms - period.retention_ms < end_ms:
            protected.append((present_ms - period.retention_ms, end_ms))
    ranges: list[TimeRange] = []
    since_ms = 0
    for start_ms, end_ms in sorted(protected):
        if since_ms < start_ms or not ranges:
            ranges.append(TimeRange(since_ms, max(start_ms, 0)))
        since_ms = max(since_ms, end_ms)
    return ranges


class RetentionRegistry:
    """One process's access to a log's periods. Its coroutines can raise `LogUnavailable`."""

    def __init__(self, log: Log, settings: Settings) -> None:
        self._read_metadata = log.read_metadata
        self._exchange = for_background(log.exchange)
        self._timeout = settings.timeout
        self._own_ms = {name: int(getattr(settings, name) * 1000) for name in SETTINGS}
        # Other defaults count from their first use, or any script would prolong a service's data.
        self._used = {"retention"} | {
            field.name
            for field in msgspec.structs.fields(settings)
            if field.name in SETTINGS and getattr(settings, field.name) != field.default
        }
        self._is_due = asyncio.Event()
        self._renew_at_ms = 0
        self._updating = asyncio.Lock()
        self._stored: str | None = None
        self._periods: Sequence[RetentionPeriod] = ()

    # Writers.

    def use(self, *names: str) -> None:
        """Note a write under these settings, and renew the periods in the background if due."""
        if system_ms() >= self._renew_at_ms or not self._used.issuperset(names):
            self._used.update(names)
            self._is_due.set()

    async def record(self, *names: str) -> None:
        """Like `use`, but wait if the write is not yet protected, as after a pause."""
        self.use(*names)
        if self._is_recorded(names, _MARGIN_MS):
            return
        try:
            async with asyncio.timeout(self._timeout):
                await self.renew()
        except TimeoutError:
            raise LogUnavailable(
                f"the log did not answer within {self._timeout:g} s, so nothing was started"
            ) from None

    async def renew(self) -> None:
        """Extend the periods of the settings in use, unless another process has just done so."""

        def extend() -> Sequence[RetentionPeriod]:
            if self._is_recorded(self._used, LEASE_MS // 2):
                return self._periods
            return [*self._periods, *self._build_periods(sorted(self._used), LEASE_MS)]

        await self._update(extend)
        if self._is_recorded(self._used, _MARGIN_MS):  # unless `use` has just added a setting
            self._renew_at_ms = system_ms() + _MARGIN_MS // 2
            self._is_due.clear()

    async def run(self) -> None:
        """Renew the periods on demand until cancelled. The heartbeats report an outage."""
        await run_background_job(
            "retention", self.renew, self._is_due.wait, expected=(LogUnavailable,)
        )

    def _build_periods(self, names: Iterable[str], ahead_ms: int) -> list[RetentionPeriod]:
        until_ms = system_ms() + ahead_ms
        return [RetentionPeriod(name, self._own_ms[name], until_ms) for name in names]

    def _is_recorded(self, names: Iterable[str], ahead_ms: int) -> bool:
        return all(
            any(period.includes(needed) for period in self._periods)
            for needed in self._build_periods(names, ahead_ms)
        )

    # Purgers.

    async def refresh(self) -> None:
        """Read the periods. A purge must do so after it has read its clock."""
        async with self._updating:
            self._load((await self._read_metadata()).get(METADATA_NAME))

    def list_expired(self, name: str, present_ms: int) -> list[TimeRange]:
        """Return the times whose data under a setting has expired, as of the last `refresh`."""
        periods = [period for period in self._periods if period.setting == name]
        return find_expired_ranges(periods, self._own_ms[name], present_ms)

    def get_cutoff_ms(self, name: str, present_ms: int) -> int:
        """Return the time before which all data under a setting has expired."""
        return self.list_expired(name, present_ms)[0].before_ms

    async def end_saga_periods(self, journal: Journal, present_ms: int) -> None:
        """Store the end of each past period whose sagas have all ended."""
        # A saga appears only when the transaction that starts it commits, within `retention`.
        settled_ms = self.get_cutoff_ms("retention", present_ms)
        past = [p for p in self._periods if p.end_ms is None and p.until_ms < settled_ms]
        if not past:
            return
        for oldest in (await journal.sagas(None, 1)).runs:
            past = [p for p in past if p.until_ms <= id_time_ms(TransactionId(oldest.start.run))]
        ended = {
            period: replace(period, sagas_ended_ms=system_ms() + TOLERANCE_MS) for period in past
        }
        with suppress(LogFull):  # the purge can still free older data
            await self._update(lambda: [ended.get(period, period) for period in self._periods])

    async def shorten(self) -> list[RetentionPeriod]:
        """Limit every period to this process's settings, and return those that were longer."""

        def limit(period: RetentionPeriod) -> RetentionPeriod:
            own_ms = self._own_ms.get(period.setting, period.retention_ms)
            return replace(period, retention_ms=min(period.retention_ms, own_ms))

        stored = (await self._read_metadata()).get(METADATA_NAME)
        try:
            self._load(stored)
        except LogUnavailable:  # damaged
            self._load(await self._exchange(METADATA_NAME, "[]", stored))
        longer = [period for period in self._periods if limit(period) != period]
        await self._update(lambda: [limit(period) for period in self._periods])
        return longer

    # Storage.

    async def _update(self, change: Callable[[], Sequence[RetentionPeriod]]) -> None:
        """Store the result of `change`, which is called again after a conflict."""
        async with self._updating:
            while (periods := change()) != self._periods:
                value = msgspec.json.encode(merge_periods(periods)).decode()
                self._load(await self._exchange(METADATA_NAME, value, self._stored) or None)
                if self._stored == value:
                    return

    def _load(self, stored: str | None) -> None:
        try:
            self._periods = msgspec.json.decode(
                "[]" if stored is None else stored, type=list[RetentionPeriod]
            )
        except msgspec.DecodeError as error:
            raise LogUnavailable(
                f"the log's retention periods are damaged: {stored!r:.80}. Fix: reset them with "
                "`syncpoint log shorten-retention`"
            ) from error
        self._stored = stored
