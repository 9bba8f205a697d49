"""Bulk actions: preview the targets that match a filter, then act on those that are unchanged.

A preview's version lists the id of every target with a digest of what the preview saw. No process
stores a preview, so any daemon can confirm it, and a later match cannot be among its targets.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2s
from typing import Any
from uuid import UUID

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import (
    ConfigurationError,
    ProtocolError,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.log.journal import SagaRun, get_run
from syncpoint.coordinator.model import RunId
from syncpoint.saga.core.interventions import InterventionResult, RemainingChild
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.journal.listing import SagaSelection, get_service_label
from syncpoint.saga.journal.text_search import SearchCoverage

from .interventions import Intervention, apply_intervention
from .saga_children import ParentWaits
from .sagas import SagaReader, SagaView, build_saga_view, iter_selected_sagas

MAX_CONCURRENCY = 8
MAX_BULK_TARGETS = 25_000
"""The version of this many targets still fits in a request."""
MAX_REPORTED_RESULTS = 50
_CONTINUING_VERBS = ("retry", "resume")
"""The actions whose goal a saga reaches if it continues by itself."""
_DIGEST_SIZE = 6
_ID_SIZE = 16
_ENTRY_SIZE = _ID_SIZE + _DIGEST_SIZE

ProgressCallback = Callable[[str, int, int | None], None]
"""Receives the name of a phase, the number of targets that it has handled, and the total."""


class BulkItemResult(msgspec.Struct, frozen=True):
    """Result of a bulk action for one target, or why it was unnecessary or rejected."""

    target: str
    said: str
    refused: bool = False
    needless: bool = False
    label: str = ""
    """The readable name of a child saga with a generated id."""
    children: Sequence[RemainingChild] = ()
    is_unawaited: bool = False


class BulkResult(msgspec.Struct, frozen=True, kw_only=True):
    """Result of a bulk action or its dry run. Send `version` back to confirm a dry run.

    `matching` is the sum of `done`, `needless` (nothing to do) and `refused`, which includes the
    targets that have changed since the dry run and may still need the action. `planned` has the
    first results, and `skipped` lists every target that is not done, by reason. In a dry run,
    `incomplete` says why the filter may have missed targets. `services` counts the sagas in
    `done` by service, if any has one; the others are under the empty name. `unawaited` has the
    labels, by id, of the child sagas in `done` for which a parent or a higher ancestor no longer
    waits. `children` are those that it leaves running.
    """

    dry_run: bool
    matching: int
    done: int
    needless: int
    refused: int
    version: str
    planned: Sequence[BulkItemResult]
    skipped: Mapping[str, Sequence[str]] = {}
    incomplete: Sequence[str] = ()
    services: Mapping[str, int] = {}
    unawaited: Mapping[str, str] = {}
    children: Sequence[RemainingChild] = ()

    def describe_unawaited(self) -> str:
        """Return the sentences that count the sagas in `unawaited`."""
        return (
            f"Child sagas whose parents no longer wait for them: {len(self.unawaited):,}. If their "
            "work was done manually, a resume or retry does it again: stop them instead."
        )

    def describe_services(self) -> str:
        """Return a sentence such as `By service: 2 in east, 1 in west.`"""
        counts = [f"{count:,} in {name}" for name, count in sorted(self.services.items()) if name]
        if unnamed := self.services.get(""):
            counts.append(f"{unnamed:,} without a service")
        return f"By service: {', '.join(counts)}."

    @property
    def audit_text(self) -> str:
        """The outcome text for the audit log."""
        return f"{self.done} of {self.matching}"


class BulkTarget(msgspec.Struct, frozen=True):
    """One target of a bulk action, with its name and the id of its run or transaction.

    `act(None)` is a dry run, and returns a digest with the result. Given that digest, `act` takes
    effect unless the target has changed.
    """

    name: str
    id: str
    act: Callable[[bytes | None], Awaitable[tuple[BulkItemResult, bytes]]]
    service: str = ""


class SearchGap(msgspec.Struct, frozen=True):
    """The reason why a filter may have missed targets."""

    message: str


def compute_digest(*values: object) -> bytes:
    """Return a short hash that is the same in every process."""
    return blake2s(msgspec.json.encode(values), digest_size=_DIGEST_SIZE).digest()


def report_changed(name: str, now: str = "") -> BulkItemResult:
    """Return the result for a target that differs from its preview; `now` may say how."""
    return BulkItemResult(name, f"changed after the preview{now and f', and {now}'}", refused=True)


def reject_blank_filters(values: Mapping[str, object]) -> None:
    """Raise `ConfigurationError` for a blank value, such as that of an unset shell variable.

    A list ignores such a filter, but an action would then affect more targets than intended.
    """
    for name, value in values.items():
        if isinstance(value, str) and not value.strip():
            raise ConfigurationError(f"the filter {name} is empty: give it a value, or omit it")


def format_filter(values: Mapping[str, Any]) -> str:
    """Format a filter for the audit log."""
    return f"all with {' '.join(f'{name}={value}' for name, value in values.items() if value)}"


def parse_version(version: str, scope: str) -> dict[str, bytes] | None:
    """Return the previewed digests by id, or None unless a dry run of `scope` gave the version."""
    with suppress(ValueError):
        data = urlsafe_b64decode(version + "==")
        body = data[_DIGEST_SIZE:]
        entries = [body[start : start + _ENTRY_SIZE] for start in range(0, len(body), _ENTRY_SIZE)]
        if data[:_DIGEST_SIZE] == compute_digest(scope, body):
            return {str(UUID(bytes=entry[:_ID_SIZE])): entry[_ID_SIZE:] for entry in entries}
    return None


class BulkAction:
    """One bulk action. `scope` names its verb and filter, for which alone its version is valid."""

    def __init__(self, scope: str, progress: ProgressCallback) -> None:
        self._scope = scope
        self._progress = progress
        self._gaps: list[str] = []
        self.targets: list[BulkTarget] = []
        self.affected: list[str] = []
        """The targets acted on so far, which are also known after an interruption."""

    async def collect(self, targets: AsyncIterator[BulkTarget | SearchGap]) -> None:
        """Find the targets, or raise `ConfigurationError` if there are too many."""
        async for target in targets:
            if isinstance(target, SearchGap):
                self._gaps.append(target.message)
                continue
            self.targets.append(target)
            self._progress("Finding", len(self.targets), None)
            if len(self.targets) > MAX_BULK_TARGETS:
                raise ConfigurationError(
                    f"more than {MAX_BULK_TARGETS:,} match, which is the limit for one action: "
                    "narrow the filter, for example by age"
                )

    async def run(self, previewed: Mapping[str, bytes] | None = None) -> BulkResult:
        """Preview the action or, given the digests of a preview, act on the unchanged targets.

        One rejection does not stop the others. If the log fails, a preview raises `LogUnavailable`,
        while an action stops and reports how far it got.
        """
        outcomes: dict[int, tuple[BulkItemResult, bytes]] = {}
        pending = enumerate(self.targets)
        outages: list[TransactionError] = []
        phase = "Previewing" if previewed is None else "Acting"

        async def work() -> None:
            for number, target in pending:
                item = BulkItemResult(target.name, "was not attempted: the log failed", True)
                digest = b""
                try:
                    if not outages:
                        item, digest = await target.act(previewed[target.id] if previewed else None)
                except TransactionError as error:
                    outages.append(error)
                    item = replace(item, said=f"may or may not be done: {one_line(error)}")
                outcomes[number] = item, digest
                if previewed and not (item.refused or item.needless):
                    self.affected.append(target.name)
                self._progress(phase, len(outcomes), len(self.targets))
                await asyncio.sleep(0)  # a target may need no I/O

        async with asyncio.TaskGroup() as workers:
            for _ in range(MAX_CONCURRENCY):
                workers.create_task(work())
        if outages and previewed is None:
            raise outages[0]
        ordered = [outcomes[number] for number in range(len(outcomes))]
        return self._summarize(ordered, dry_run=previewed is None)

    def _summarize(self, outcomes: list[tuple[BulkItemResult, bytes]], dry_run: bool) -> BulkResult:
        items = [item for item, _ in outcomes]
        skipped: dict[str, list[str]] = {}
        services: Counter[str] = Counter()
        for target, item in zip(self.targets, items, strict=True):
            if item.refused or item.needless:
                reason = item.said.removeprefix(f"saga {item.target} ")
                reason = reason.removeprefix("transaction ").removeprefix(f"{item.target} ")
                skipped.setdefault(reason.replace(target.id, "…"), []).append(item.target)
            else:
                services[target.service] += 1
        pairs = zip(self.targets, outcomes, strict=True)
        body = b"".join(UUID(target.id).bytes + digest for target, (_, digest) in pairs)
        version = urlsafe_b64encode(compute_digest(self._scope, body) + body).decode().rstrip("=")
        refused = sum(x.refused for x in items)
        needless = sum(x.needless for x in items)
        done = {item.target for item in items if not (item.refused or item.needless)}
        return BulkResult(
            dry_run=dry_run,
            matching=len(items),
            done=len(items) - refused - needless,
            needless=needless,
            refused=refused,
            version=version if dry_run else "",
            planned=items[:MAX_REPORTED_RESULTS],
            skipped=skipped,
            incomplete=self._gaps,
            services=dict(services) if services.keys() - {""} else {},
            unawaited={item.target: item.label for item in items if item.is_unawaited},
            children=[child for item in items for child in item.children if child.saga not in done],
        )


# Sagas


async def iter_saga_targets(
    reader: SagaReader, request: Intervention, selection: SagaSelection
) -> AsyncIterator[BulkTarget | SearchGap]:
    """Yield the selected sagas that are unfinished; for a retry, only those that have failed."""
    coverage = SearchCoverage()
    waits = ParentWaits(reader.journal)
    unfinished = replace(selection, include_ended=False)
    async for run, view in iter_selected_sagas(reader, unfinished, coverage):
        if request.verb != "retry" or view.failures:
            act = partial(_intervene, reader, waits, request, run, view)
            yield BulkTarget(view.saga, view.run, act, view.service)
    for message in coverage.describe_gaps():
        yield SearchGap(message)


async def iter_run_targets(
    reader: SagaReader, request: Intervention, runs: Sequence[str]
) -> AsyncIterator[BulkTarget]:
    """Yield the sagas with these run ids. One that was purged is named by its run."""
    waits = ParentWaits(reader.journal)
    for start in range(0, len(runs), MAX_CONCURRENCY):
        ids = runs[start : start + MAX_CONCURRENCY]
        found = await asyncio.gather(*(get_run(reader.journal, RunId(item)) for item in ids))
        for run_id, run in zip(ids, found, strict=True):
            act = partial(_intervene, reader, waits, request, run or run_id, None)
            service = get_service_label(run) if run else ""
            yield BulkTarget(run.start.saga if run else run_id, run_id, act, service)


class _Changed(Exception):
    """The saga differs from its preview. The argument is the action's result as of now."""


async def _is_compensated(reader: SagaReader, run: SagaRun | str) -> bool:
    if isinstance(run, str):
        return False
    return (await build_saga_view(reader, run)).state == SagaState.COMPENSATED


async def _intervene(
    reader: SagaReader,
    waits: ParentWaits,
    request: Intervention,
    run: SagaRun | str,
    view: SagaView | None,
    previewed: bytes | None,
) -> tuple[BulkItemResult, bytes]:
    """Preview or record an action. The digest covers its consequences and the kinds of failure."""
    saga = run if isinstance(run, str) else run.start.saga
    digest = compute_digest()
    if isinstance(run, str) or run.ended_ms is not None:  # its id may belong to a new run
        needless = request.verb in _CONTINUING_VERBS or await _is_compensated(reader, run)
        return BulkItemResult(saga, f"saga {saga} has ended", not needless, needless), digest
    if view is None or previewed is not None:
        view = await build_saga_view(reader, run)
    is_unawaited = await waits.is_unawaited(run)

    def check(result: InterventionResult) -> None:
        nonlocal digest
        digest = compute_digest(result.proposal, result.consequences, view.failures)
        if previewed not in (None, digest):
            raise _Changed(result)

    try:
        result = await apply_intervention(
            reader.journal, saga, request, dry_run=previewed is None, check=check
        )
    except _Changed as change:
        result = change.args[0]
        if request.verb in _CONTINUING_VERBS and not view.failures:
            return BulkItemResult(saga, f"saga {saga} no longer fails", needless=True), digest
        if result.event or result.is_rejected:
            return report_changed(saga, "" if result.event else result.summary), digest
    except (ValueError, ProtocolError) as error:
        said = f"saga {saga} has a journal that cannot be read: {one_line(error)}"
        return BulkItemResult(saga, said, refused=True), digest
    result = result or InterventionResult("has ended", is_rejected=True)
    said = f"saga {saga} {result.proposal if result.event and not previewed else result.summary}"
    needless = not (result.event or result.is_rejected)
    item = BulkItemResult(saga, said, result.is_rejected, needless, view.label, result.children)
    return replace(item, is_unawaited=is_unawaited and result.event is not None), digest
