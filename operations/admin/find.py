"""Find transactions, sagas, long running actions, locks, members and records by any id or key.

Used by `syncpoint find` and the dashboard's search box. Nothing is modified.
"""

from __future__ import annotations

import asyncio
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from itertools import takewhile
from urllib.parse import quote, urlencode
from uuid import UUID

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import TransactionDescription, decode_description
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import KEY_SPACE, RecordUnreadable
from syncpoint.coordinator.log.journal import (
    ID_LIMIT,
    Journal,
    RunSearch,
    SagaRun,
    get_run,
    id_to_number,
)
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import (
    LOCKS,
    Claim,
    MemberId,
    RunId,
    TransactionId,
    Xid,
    id_time_ms,
    parse_transaction_id,
)
from syncpoint.saga.core.failing import classify_failures
from syncpoint.saga.core.status import QUEUED, SLEEPING
from syncpoint.saga.journal.codec import is_lra
from syncpoint.saga.journal.envelopes import with_payload_codec
from syncpoint.saga.journal.listing import SagaSelection, get_service_label
from syncpoint.saga.journal.monitor import SagaMonitor
from syncpoint.saga.journal.text_search import SearchCoverage

from ..lra.journal import extract_lra_id
from .locks import list_held_locks
from .record_search import BY_VALUE, RecordMatch, find_records
from .saga_outbox import describe_row, find_waiting
from .sagas import (
    SagaReader,
    SagaSurvey,
    SagaView,
    build_saga_view,
    iter_selected_sagas,
    survey_sagas,
)
from .transaction_views import (
    TransactionView,
    TransactionViewState,
    iter_finished_records,
    view_from_record,
)

MAX_SEARCH_BYTES = 2000
MAX_MATCHES = 50
MAX_RECORDS_SCANNED = 20_000
"""The newest finished transactions that are searched for a label, a trace id or a branch id."""

_WRAPPING = "\"'`\u2018\u2019\u201c\u201d\u00ab\u00bb<>"
_INVISIBLE = "\u200b\u2060\ufeff"
_PUNCTUATION = ".,;:()[]{}|"
_TRACE_ID = re.compile("([0-9a-f]{32})|[0-9a-f]{2}-([0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}")
_SHORT_ID = re.compile("[0-9a-f]{16}")
_UUID_PREFIX = re.compile("[0-9a-f]{8}(-[0-9a-f]{0,12}){0,4}")
_BY_PREFIX = "beginning of the id"
_BY_ID_PART = "part of the id"
_BY_TEXT = "id or arguments"
_INEXACT = (_BY_PREFIX, _BY_ID_PART, _BY_TEXT)


class SearchTerms(msgspec.Struct, frozen=True):
    """The readings of a search. A field is empty if the text cannot be read that way.

    Attributes:
        text: The text without surrounding whitespace and quotes.
        spellings: The forms to look up as a name or key, which may itself have quotes or spaces.
        prefix: The form to look up as the beginning of a saga id.
        uuid: A transaction or run id, also from a gid or the URL of a long running action.
        id_digits: The first digits of such an id, at least eight.
        short_id: A branch or member id.
        trace_id: A trace id, also from a `traceparent` header.
    """

    text: str
    spellings: tuple[str, ...]
    prefix: str
    uuid: str
    is_gid: bool
    id_digits: str
    short_id: str
    trace_id: str


def parse_search(typed: str) -> SearchTerms:
    """Recognize the ids in pasted text, without I/O. Raises `ConfigurationError` if invalid."""
    try:
        size = len(typed.encode())
    except UnicodeEncodeError:  # a shell can pass any bytes
        raise ConfigurationError("the search is not UTF-8: give an id, key or name") from None
    if size > MAX_SEARCH_BYTES:
        raise ConfigurationError(
            f"the search is longer than {MAX_SEARCH_BYTES} bytes: give one id, key or name"
        )
    stripped = _strip(typed, _INVISIBLE)
    text = _strip(stripped, _WRAPPING) or stripped
    bare = _strip(text, _WRAPPING + _PUNCTUATION).lower()
    xid = Xid.parse(bare)
    uuid = ""
    any_uuid = ""
    with suppress(ValueError):
        any_uuid = str(UUID(xid.transaction if xid else extract_lra_id(bare)))
        uuid = parse_transaction_id(any_uuid)
    forms = (typed, stripped, text, unicodedata.normalize("NFC", text), any_uuid)
    trace = _TRACE_ID.fullmatch(bare)
    return SearchTerms(
        text=text,
        spellings=tuple(dict.fromkeys(filter(None, forms))) if text else (),
        prefix=bare if _UUID_PREFIX.fullmatch(bare) and "-" in bare else text,
        uuid=uuid,
        is_gid=xid is not None,
        id_digits=bare.replace("-", "")[:32] if _UUID_PREFIX.fullmatch(bare) and not uuid else "",
        short_id=bare if _SHORT_ID.fullmatch(bare) else "",
        trace_id=(trace[1] or trace[2]) if trace else "",
    )


def _strip(text: str, characters: str) -> str:
    """Remove whitespace and these characters from both ends."""
    while (shorter := text.strip().strip(characters)) != text:
        text = shorter
    return text


SEARCHED = (
    "transactions by id, branch id, gid, idempotency key, trace id, label and function",
    "sagas by id, the beginning of the id and run id",
    "sagas that wait in a saga outbox by their whole id",
    "sagas by function and, if unfinished, by current step and error class",
    "transactions and saga runs by the first eight or more digits of their id",
    "long running actions by id and URL",
    "held locks by name",
    "live members by id",
    "sagas by a part of the id and, for operators, of a value in their arguments",
    "dead letters and waiting outbox rows by their whole key, for operators",
    "dead letters by error class, consumer group and, for operators, text in their value",
)


class SearchMatch(msgspec.Struct, frozen=True):
    """A transaction, saga, action, lock, member or record that was found, or a list of sagas.

    `matched` names the field that matched. `page` is its path in the dashboard and under
    `/api/v1`, or empty if the log has purged its details. `activity` is as in the list of sagas.
    The id of a `dead letter` is `participant/group/id`, and of an `outbox row` `participant/id`.
    """

    kind: str
    id: str
    matched: str
    summary: str
    page: str
    began_ms: int | None = None
    activity: str = ""
    label: str = ""
    """The readable name of a child saga with a generated id."""

    def describe(self) -> str:
        """Return the summary for display, with a waiting saga's activity in place of "running"."""
        if self.activity in (QUEUED, SLEEPING):
            return re.sub("running$", self.activity, self.summary)
        return self.summary


class SearchResult(msgspec.Struct, frozen=True):
    """The matches of `query`. `more` is true if there are others.

    `searched` lists the kinds of ids that are looked up, and `incomplete` what could not be.
    `more_sagas_page` lists the sagas that contain the text, if there may be others.
    """

    query: str
    matches: Sequence[SearchMatch] = ()
    more: bool = False
    searched: Sequence[str] = SEARCHED
    incomplete: Sequence[str] = ()
    more_sagas_page: str = ""

    @property
    def only_page(self) -> str:
        """The page of the only match; empty unless there is exactly one."""
        inexact = (_BY_ID_PART, _BY_TEXT, BY_VALUE)
        if self.incomplete and any(match.matched in inexact for match in self.matches):
            return ""  # a redirect would hide that there may be others
        if any(match.kind == "outbox row" for match in self.matches):
            return ""  # its page is about the whole outbox, or a transaction
        return self.matches[0].page if len(self.matches) == 1 else ""


async def find(
    coordinator: Coordinator,
    text: str,
    views: Sequence[TransactionView],
    gaps: Sequence[str] = (),
    survey: SagaSurvey | None = None,
    *,
    reveals_encoded: bool = True,
    searches_arguments: bool = True,
) -> SearchResult:
    """Search an open coordinator's log, and the unfinished transactions in `views`.

    `gaps` explains why `views` may be incomplete. Labels that are stored through a payload codec
    are searched and shown only with `reveals_encoded`. Without `survey`, the unfinished sagas
    are read if necessary. Unless the text is an id, a key or a name, sagas are also searched by a
    part of their id and, with `searches_arguments`, of their arguments. The keys and values of
    records are application data too, so they are searched only with `searches_arguments`.

    Raises:
        ConfigurationError: The text is too long, or not UTF-8.
        LogUnavailable: The log did not respond.
    """
    terms = parse_search(text)
    if not terms.spellings:
        return SearchResult("")
    search = _Search(coordinator, terms, views, reveals_encoded=reveals_encoded)
    records, record_gaps = await find_records(
        coordinator, terms.spellings, terms.text, with_data=searches_arguments
    )
    await search.find_sagas()
    await search.find_locks_and_members()
    lists = [] if search.matches or terms.uuid else await search.find_saga_lists(survey)
    await search.find_transactions()
    await search.find_saga_prefix()
    page = ""
    fields = [match.matched for match in search.matches.values()]
    if not lists and all(field.startswith((_BY_PREFIX, "label ")) for field in fields):
        is_complete = await search.find_sagas_containing(ids_only=not searches_arguments)
        if searches_arguments and not is_complete:
            query = {"containing": terms.text, "ended": "true", "order": "newest"}
            page = f"/sagas?{urlencode(query)}"
    matches = [*lists, *search.matches.values()]
    # Whole keys precede the inexact matches, which could otherwise fill the list.
    exact = len(list(takewhile(lambda match: match.matched not in _INEXACT, matches)))
    position = min(exact, max(MAX_MATCHES - len(records), 0))
    matches[position:position] = map(_convert_record, records)
    incomplete = [*gaps, *search.gaps, *record_gaps]
    more = len(matches) > MAX_MATCHES
    return SearchResult(terms.text, matches[:MAX_MATCHES], more, SEARCHED, incomplete, page)


def get_saga_page(saga: str, run: str) -> str:
    """Return the path of a saga's page. Browsers drop the path segments `.` and `..`."""
    return f"/sagas/{run if saga in ('.', '..') else quote(saga, safe='')}"


class _Search:
    """One search, which collects each match once."""

    def __init__(
        self,
        coordinator: Coordinator,
        terms: SearchTerms,
        views: Sequence[TransactionView],
        *,
        reveals_encoded: bool,
    ) -> None:
        self.matches: dict[tuple[str, str], SearchMatch] = {}
        self.gaps: list[str] = []
        self._coordinator = coordinator
        self._engine = coordinator._require_engine()
        self._configured = {participant.name for participant in coordinator.participants}
        self._terms = terms
        self._views = {view.transaction: view for view in views}
        self._reveals_encoded = reveals_encoded
        self._has_saga = False
        self._has_read_members = False
        self._alive: Mapping[MemberId, Heartbeat] | None = None

    def _add(self, match: SearchMatch) -> None:
        self.matches.setdefault((match.kind, match.id), match)

    async def find_sagas(self) -> None:
        log = self._engine.log
        waiting = await find_waiting(self._coordinator, self._terms.spellings)
        self.gaps += waiting.describe_gaps()
        for text in self._terms.spellings:
            if run := await log.find_saga(text):
                await self._add_saga(log, run, "id")
            elif run := await log.forgotten_saga(text):
                summary = f"{run.start.definition}, ended; its journal has been purged"
                self._add(SearchMatch("saga", text, "id", summary, "", _began_ms(run)))
        if self._terms.uuid and (run := await get_run(log, RunId(self._terms.uuid))):
            await self._add_saga(log, run, "run id")
        for row in waiting.rows:
            page = get_saga_page(row.saga, "")
            match = SearchMatch("saga", row.saga, "id", describe_row(row), page, row.created_ms)
            known = self.matches.setdefault(("saga", row.saga), match)
            if not known.page:  # its id belongs to a purged saga
                self.matches["saga", row.saga] = match
        self._has_saga = bool(self.matches)

    async def find_saga_prefix(self) -> None:
        """Add the sagas of other services with the same id or, failing all else, by prefix."""
        log = self._engine.log
        has_exact = any(match.matched != _BY_PREFIX for match in self.matches.values())
        if has_exact and self._terms.uuid:
            return
        prefix = f"{self._terms.text}@" if has_exact else self._terms.prefix
        searches = [RunSearch(prefix=prefix, newest_first=True)]
        if digits := self._terms.id_digits:
            low, last = (id_to_number(digits.ljust(32, digit)) for digit in "0f")
            high = min(last + 1, ID_LIMIT)
            searches.append(RunSearch(low=low, high=high, newest_first=True))
        for search in searches:
            for run in await log.search_sagas(search, MAX_MATCHES + 1):
                await self._add_saga(log, run, _BY_PREFIX)

    async def find_sagas_containing(self, *, ids_only: bool) -> bool:
        """Add the newest sagas that contain the text, and return whether all were searched."""
        if len(self.matches) > MAX_MATCHES:
            return False
        selection = SagaSelection(
            containing=self._terms.text, ids_only=ids_only, include_ended=True, newest_first=True
        )
        coverage = SearchCoverage.for_request()
        reader = await self._get_reader(self._engine.log)
        async with aclosing(iter_selected_sagas(reader, selection, coverage)) as selected:
            async for run, view in selected:
                self._add_saga_view(run, view, _BY_ID_PART if ids_only else _BY_TEXT)
                if len(self.matches) > MAX_MATCHES:
                    break
        self.gaps += coverage.describe_gaps()
        return len(self.matches) <= MAX_MATCHES and not coverage.stopped_after

    async def find_saga_lists(self, survey: SagaSurvey | None) -> list[SearchMatch]:
        """Return a list of sagas for each function, failing step and error class of this name."""
        log = self._engine.log
        text = self._terms.text
        lists = []
        if await log.search_sagas(RunSearch(definition=text, newest_first=True), 1):
            page = f"/sagas?{urlencode({'function': text, 'ended': 'true', 'order': 'newest'})}"
            lists.append(SearchMatch("function", text, "name", "all of its sagas", page))
        survey = survey or await survey_sagas(self._coordinator, SagaMonitor(), {})
        counts = Counter(
            match
            for status in survey.statuses
            for match in {
                (field, name)
                for failure in classify_failures(status.parked, status.retrying)
                for field, name in (("step", failure.step), ("error", failure.error))
                if f".{name.lower()}".endswith(f".{text.lower()}")
            }
        )
        for (field, name), count in sorted(counts.items()):
            summary = f"{count:,} failing or parked saga{'s' * (count > 1)}"
            page = f"/sagas?{urlencode({field: name})}"
            lists.append(SearchMatch(field, name, "name", summary, page))
        return lists or [
            SearchMatch("saga", run.saga, "step", run.function, get_saga_page(run.saga, run.run))
            for run in survey.statuses
            if any(operation.name == text for operation in run.operations)
        ]

    async def _get_reader(self, log: Journal) -> SagaReader:
        if not self._has_read_members:
            self._has_read_members = True
            with suppress(LogUnavailable):  # only the activity depends on the members
                self._alive = await self._engine.members.peek()
        return SagaReader(with_payload_codec(log, self._engine.payloads), self._alive or {})

    async def _add_saga(self, log: Journal, run: SagaRun, matched: str) -> None:
        self._add_saga_view(run, await build_saga_view(await self._get_reader(log), run), matched)

    def _add_saga_view(self, run: SagaRun, view: SagaView, matched: str) -> None:
        service = get_service_label(run)
        state = "parked" if view.parked else view.state.lower().replace("_", " ")
        summary = (
            f"{view.function} ({service}), {state}" if service else f"{view.function}, {state}"
        )
        kind = "action" if is_lra(run.start) else "saga"
        page = get_saga_page(view.saga, view.run)
        activity = "" if self._alive is None else view.activity
        began_ms = _began_ms(run)
        self._add(
            SearchMatch(kind, view.saga, matched, summary, page, began_ms, activity, view.label)
        )

    async def find_locks_and_members(self) -> None:
        engine = self._engine
        states = [await engine.log.read_key(Claim(LOCKS, name)) for name in self._terms.spellings]
        if any(state.attempt and state.attempt.timeout_ms for state in states):
            for lock in await list_held_locks(engine.log, engine.members):
                if lock.name in self._terms.spellings:
                    page = f"/locks/{quote(lock.name, safe='')}"
                    summary = f"held by {lock.holder}"
                    self._add(SearchMatch("lock", lock.name, "name", summary, page, lock.since_ms))
        member = MemberId(self._terms.short_id)
        if member and (heartbeat := (await engine.members.alive()).get(member)):
            summary = f"process {heartbeat.process} of {heartbeat.host}"
            self._add(SearchMatch("member", member, "id", summary, f"/members/{member}"))

    async def find_transactions(self) -> None:
        terms = self._terms
        if terms.uuid and (view := await self._get_view(TransactionId(terms.uuid))):
            self._add_transaction(view, "gid" if terms.is_gid else "id")
        for key in terms.spellings:
            await self._find_key(key)
        if terms.uuid and self.matches and not terms.trace_id:
            return
        is_member = ("member", terms.short_id) in self.matches
        for view in self._views.values():
            branches = [branch.branch for branch in view.branches]
            if matched := self._match(view.transaction, view.description, branches):
                self._add_transaction(view, matched)
            elif terms.short_id and view.owner == terms.short_id and not is_member:
                self._add_transaction(view, "owner")
        await self._scan_finished()

    async def _find_key(self, key: str) -> None:
        state = await self._engine.log.read_key(Claim(KEY_SPACE, key))
        transaction = state.holder or (state.attempt and state.attempt.transaction)
        if not transaction:
            return
        if view := await self._get_view(transaction):
            self._add_transaction(view, "key")
            return
        summary = (
            "committed; its record has been purged"
            if state.holder
            else "the last attempt under this key; it has not committed and has no record"
        )
        self._add(
            SearchMatch("transaction", transaction, "key", summary, "", id_time_ms(transaction))
        )

    async def _get_view(self, transaction: TransactionId) -> TransactionView | None:
        if transaction in self._views:
            return self._views[transaction]
        try:
            record = (await self._engine.log.read(transaction)).record
        except RecordUnreadable as error:
            self.gaps.append(str(error))
            return None
        if record is None:
            return None
        return view_from_record(record, self._configured, {}, self._engine.payloads)

    async def _scan_finished(self) -> None:
        payloads = self._engine.payloads
        scanned = 0
        async for record in iter_finished_records(self._engine.log, None):
            if len(self.matches) > MAX_MATCHES:
                return
            if scanned == MAX_RECORDS_SCANNED:
                self.gaps.append(
                    f"Only the newest {scanned:,} finished transactions were searched by label, "
                    "trace id and branch id."
                )
                return
            scanned += 1
            description = decode_description(record.description, payloads.decode)
            branches = [branch.id for branch in record.decision.named]
            if matched := self._match(record.transaction, description, branches):
                view = view_from_record(record, self._configured, {}, payloads)
                self._add_transaction(view, matched)
            if scanned % 500 == 0:
                await asyncio.sleep(0)  # let the daemon serve other requests

    def _match(self, id: str, description: TransactionDescription, branches: Sequence[str]) -> str:
        """Return the field by which a transaction matches, or an empty string."""
        if self._terms.short_id and self._terms.short_id in branches:
            return "branch id"
        if self._terms.id_digits and id.replace("-", "").startswith(self._terms.id_digits):
            return _BY_PREFIX
        description = self._visible(description)
        fields = map(description.matches, (*self._terms.spellings, self._terms.trace_id))
        # The saga's own page shows its steps.
        return next((f for f in fields if f and not (f == "saga" and self._has_saga)), "")

    def _visible(self, description: TransactionDescription) -> TransactionDescription:
        is_hidden = description.encoded and not self._reveals_encoded
        return msgspec.structs.replace(description, labels={}) if is_hidden else description

    def _add_transaction(self, view: TransactionView, matched: str) -> None:
        id = view.transaction
        state = view.phase if view.state is TransactionViewState.FINISHED else view.state
        needs_operator = view.state is TransactionViewState.NEEDS_PERSON
        state = "needs attention" if needs_operator else state.replace("-", " ")
        summary = ", ".join(filter(None, (self._visible(view.description).summary(), state)))
        page = f"/transactions/{id}"
        self._add(SearchMatch("transaction", id, matched, summary, page, id_time_ms(id)))


def describe_unreachable(unreachable: Mapping[str, str]) -> list[str]:
    """Explain that the branches of these participants were not searched."""
    return [
        f"The branches in {name} were not searched: it cannot be reached." for name in unreachable
    ]


def _convert_record(record: RecordMatch) -> SearchMatch:
    kind, id, matched, summary, page, created_ms = record
    return SearchMatch(kind, id, matched, summary, page, created_ms)


def _began_ms(run: SagaRun) -> int:
    return id_time_ms(TransactionId(run.start.run))
