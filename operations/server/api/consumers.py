"""Kafka consumer groups and their dead letters, for the API and the dashboard.

A reader gets the classes of exceptions, but neither messages nor keys.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.engine.statistics.consumers import (
    ConsumerProblem,
    DeadLetterSummary,
    GroupStatus,
)
from syncpoint.coordinator.runtime.commands import format_command

from ..errors import HTTPProblem
from ..monitor.dead_letters import ErrorGroups, ErrorIndex
from ..monitor.poller import ClusterPoller, PollResult
from .schemas import Alert
from .service_alerts import name_services

if TYPE_CHECKING:
    from syncpoint.participants.kafka import Kafka

PAGE_SIZE = 50
MAX_PAGE_BYTES = 2**22
"""The size of the records that one request masks for their keys. A reload continues."""
SEARCH_SECONDS = 2.0
"""How long a page searches for the records that supersede its dead letters. A reload continues."""

GroupState = Literal["stopped", "stuck", "failing", "unknown", "overdue", "behind", "up to date"]
LetterId = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
RetryStateName = Literal["waiting", "done", "failed", "skipped"]
_RETRY_STATES: dict[str, RetryStateName] = {
    "waiting": "waiting",
    "handled": "done",
    "failed": "failed",
    "skipped": "skipped",
}


class ConsumerQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """`name`, as `participant/group`, selects a group and lists its dead letters `after` an id.

    `error`, from the group's `errors`, lists only those with that error. It is for operators.
    """

    name: str = ""
    after: Annotated[int, msgspec.Meta(ge=0)] = 0
    error: str = ""


class ConsumerReport(msgspec.Struct, frozen=True):
    """A member's report that its consumer is stopped or stuck."""

    problem: ConsumerProblem
    member: str
    service: str
    host: str
    process: int


class ConsumerGroupView(msgspec.Struct, frozen=True):
    """A group in mode `outbox`. `commands` are shell commands, with placeholders in capitals.

    `needs_attention` is true if it has dead letters, which `state` ignores, or a failing record.
    """

    name: str
    state: GroupState
    status: GroupStatus
    commands: dict[str, str]
    needs_attention: bool = False


class RetryProgress(msgspec.Struct, frozen=True):
    """The number of a group's retry requests in each state. Finished ones count for about an hour.

    `refusal` says why no request can be stored, and `obstacle` why no member performs some.
    `skipped` counts those whose dead letter was, or may have been, superseded.
    """

    waiting: int = 0
    done: int = 0
    failed: int = 0
    refusal: str = ""
    obstacle: str = ""
    skipped: int = 0


class ConsumerList(msgspec.Struct, frozen=True):
    """The groups in mode `outbox`, and the members' reports about consumers of any mode.

    `unreadable` says why a participant's groups are missing. `after` is the next page's cursor.
    `retry_states` has those of `dead_letters` that have a retry request, by id.
    """

    groups: Sequence[ConsumerGroupView]
    reports: Sequence[ConsumerReport]
    unreadable: dict[str, str]
    dead_letters: Sequence[DeadLetterSummary] = ()
    after: int | None = None
    errors: ErrorGroups = ErrorGroups()
    retries: RetryProgress = RetryProgress()
    retry_states: dict[int, RetryStateName] = {}


async def list_consumers(
    poller: ClusterPoller, query: ConsumerQuery, *, with_data: bool
) -> ConsumerList:
    """Return the latest measure of all groups, or of one with its current dead letters."""
    watch = poller.consumers
    reports = [
        each for each in _list_reports(poller.latest) if query.name in ("", each.problem.name)
    ]
    overdue = {work.name for work in watch.due if work.kind == "consumer" and work.overdue}
    views = [
        ConsumerGroupView(
            group.name,
            _choose_state(group, reports, group.name in overdue),
            group,
            build_commands(group, names_participant=len(watch.outboxes) > 1),
            needs_attention=bool(group.dead_letters or group.failing),
        )
        for group in watch.groups
        if query.name in ("", group.name)
    ]
    if query.name and not (views or reports or watch.unreadable):
        if problem := watch.explain_unknown(query.name.partition("/")[0]):
            detail = f"the consumer groups are unknown: {problem}"
            raise HTTPProblem(503, detail, "try again once that is fixed")
        detail = f"there is no consumer group {query.name:.200}"
        raise HTTPProblem(404, detail, "check the list of consumers")
    if not (query.name and views):
        return ConsumerList(views, reports, dict(watch.unreadable))
    if query.error and not with_data:
        detail = "selecting dead letters by their message needs the role operator"
        raise HTTPProblem(403, detail, "use a token with that role, or omit error")

    from syncpoint.participants.kafka.consumer.status import add_failure_messages  # needs aiokafka

    group = views[0].status
    index = poller.dead_letters.open_index(watch.outboxes[group.participant], group)
    if with_data:
        add_messages = partial(add_failure_messages, index.events, group, index.payloads)
        group = await index.share("failures", add_messages)
    errors = await index.list_groups(with_messages=with_data)
    retries = await read_retries(index)
    read = partial(_read_page, index, query, with_data=with_data)
    letters, after, states = await index.share((query, with_data), read)
    if not (errors.is_pending or errors.is_limited):  # usually newer than the poller's count
        group = replace(group, dead_letters=errors.grouped)
    needs_attention = bool(letters or group.dead_letters or group.failing)
    view = replace(views[0], status=group, needs_attention=needs_attention)
    return ConsumerList([view], reports, {}, letters, after, errors, retries, states)


async def _read_page(
    index: ErrorIndex, query: ConsumerQuery, *, with_data: bool
) -> tuple[Sequence[DeadLetterSummary], int | None, dict[int, RetryStateName]]:
    """Return a page of dead letters, the next page's cursor, and the states of their retries."""
    from syncpoint.participants.kafka.consumer.status import list_dead_letters  # needs aiokafka

    if query.error:
        members = index.list_members(query.error)
        start = bisect_right(members, query.after)
        ids = members[start : start + PAGE_SIZE + 1]
        letters = await index.reader.list_by_ids(ids[:PAGE_SIZE], MAX_PAGE_BYTES)
    else:
        if with_data:
            letters = await index.reader.list_page(query.after, PAGE_SIZE + 1, MAX_PAGE_BYTES)
        else:
            letters = await list_dead_letters(index.events, index.group, query.after, PAGE_SIZE + 1)
        ids = [letter.id for letter in letters]
    after = ids[PAGE_SIZE - 1] if len(ids) > PAGE_SIZE else None
    letters = await index.supersession.annotate(letters[:PAGE_SIZE], SEARCH_SECONDS)
    return letters, after, await read_states(index, ids[:PAGE_SIZE])


async def read_retries(index: ErrorIndex) -> RetryProgress:
    """Count a group's retry requests, in a read that all clients share."""
    from syncpoint.participants.kafka.consumer import retry_status  # needs aiokafka

    async def read() -> RetryProgress:
        found = await retry_status.summarize_retries(index.events, index.group)
        counts = found.waiting, found.handled, found.failed
        return RetryProgress(*counts, found.refusal, found.obstacle, found.skipped)

    def count_rows(found: RetryProgress) -> int:
        return found.waiting + found.done + found.failed + found.skipped

    return await index.share("retries", read, count_rows)


async def read_states(index: ErrorIndex, ids: Sequence[int]) -> dict[int, RetryStateName]:
    """Return the retry states of those of a group's dead letters that have a request."""
    from syncpoint.participants.kafka.consumer import retry_status  # needs aiokafka

    states = await retry_status.read_retry_states(index.events, index.group, ids)
    return {letter_id: _RETRY_STATES[state] for letter_id, state in states.items()}


def find_group(poller: ClusterPoller, name: str) -> tuple[Kafka, GroupStatus]:
    """Return the outbox and the latest measure of the group `participant/group`, or raise."""
    watch = poller.consumers
    for group in watch.groups:
        if group.name == name:
            return watch.outboxes[group.participant], group
    participant, _, group_id = name.partition("/")
    if participant in watch.unreadable:
        raise HTTPProblem(503, watch.unreadable[participant], "try again once that is fixed")
    if participant in watch.outboxes and group_id.isprintable() and len(group_id) < 1000:
        # The search can find a dead letter before the poller has seen its group.
        return watch.outboxes[participant], GroupStatus(participant, group_id)
    detail = f"there is no consumer group {name:.200}"
    raise HTTPProblem(404, detail, "check the list of consumers")


def get_consumer_page(name: str) -> str:
    """Return the path of the page of the group `participant/group`."""
    return f"/consumers?{urlencode({'name': name})}"


def build_consumer_alerts(poll: PollResult) -> Iterator[Alert]:
    """Yield one alert for each stopped or stuck group, however many members report it."""
    grouped: dict[tuple[str, str], list[ConsumerReport]] = {}
    for report in _list_reports(poll):
        grouped.setdefault((report.problem.name, report.problem.state), []).append(report)
    for (name, state), reports in grouped.items():
        text = f"Consumer {name} is {state}: {reports[0].problem.cause}"
        alert = Alert(f"consumer {state}", text, get_consumer_page(name), grave=True)
        yield name_services(alert, (report.service for report in reports))


def build_blocked_alerts(poll: PollResult, groups: Sequence[GroupStatus]) -> Iterator[Alert]:
    """Yield one alert for the failing records of all groups that no member has reported."""
    reported = {report.problem.name for report in _list_reports(poll)}
    blocked = [(x, each) for x in groups if x.name not in reported for each in x.failing]
    if blocked:
        group, first = max(blocked, key=lambda pair: pair[1].age_seconds)
        text = (
            f"Consumer {group.name} is blocked in {first.topic}/{first.partition}: "
            f"offset {first.failed_offset} fails with {first.failure}"
        )
        page = get_consumer_page(group.name)
        if blocked[1:]:
            text += f" (and {len(blocked) - 1:,} more)"
            page = page if len(group.failing) == len(blocked) else "/needs"
        yield Alert("blocked partition", text, page)


def build_command(
    group: GroupStatus, verb: str, options: str = "", *ids: str, names_participant: bool
) -> str:
    """Return the shell command `syncpoint consumers VERB` for a group."""
    words = options.split()
    if names_participant:
        words.append(f"--participant={group.participant}")
    if group.group.startswith("-"):
        words = [*words, "--", group.group, *ids]
    else:
        words = [group.group, *ids, *words]
    return format_command("consumers", verb, *words)


def build_commands(group: GroupStatus, *, names_participant: bool) -> dict[str, str]:
    """Return the commands that an operator may need for a group, by their verb."""
    build = partial(build_command, group, names_participant=names_participant)
    return {
        "dead-letters": build("dead-letters", "", "ID"),
        "retry": build("retry", "--all --reason TEXT"),
        "discard": build("discard", "--reason TEXT", "ID"),
        "remove": build("remove", "--reason TEXT"),
        "remove-topic": build("remove", "--topic TOPIC --reason TEXT"),
    }


def _list_reports(poll: PollResult) -> list[ConsumerReport]:
    members = {} if poll.snapshot is None else poll.snapshot.members
    reports = [
        ConsumerReport(problem, member, heartbeat.service, heartbeat.host, heartbeat.process)
        for member, heartbeat in members.items()
        for text in heartbeat.problems
        if (problem := ConsumerProblem.parse(text))
    ]
    return sorted(reports, key=lambda report: (report.problem, report.member))


def _choose_state(
    group: GroupStatus, reports: Sequence[ConsumerReport], is_overdue: bool
) -> GroupState:
    for report in reports:
        if report.problem.name == group.name:
            return report.problem.state
    if group.failing:
        return "failing"
    if is_overdue:
        return "overdue"
    if group.problem:
        return "unknown"
    return "behind" if group.lag else "up to date"
