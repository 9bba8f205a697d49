"""The pure LRA model: links, participant responses and state transitions."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from syncpoint._operations.lra import rules
from syncpoint._operations.lra.allowlist import CallbackAllowlist
from syncpoint._operations.lra.model import (
    AfterDelivered,
    CallbackType,
    ForgetDelivered,
    LongRunningAction,
    LRAOutcome,
    LRAStarted,
    OutcomeRequested,
    ParticipantJoined,
    ParticipantLeft,
    ParticipantMoved,
    ParticipantResponded,
)
from syncpoint._operations.lra.rules import (
    CallbackResult,
    LRARequestError,
    ParticipantResponse,
    classify_callback,
    classify_status,
)
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.lra.protocol import Links, ParticipantStatus, parse_links

CLOSE, CANCEL = LRAOutcome.CLOSE, LRAOutcome.CANCEL
ALL_LINKS = Links("http://a/do", "http://a/undo", "http://a/how", "http://a/drop", "http://a/end")
DERIVED_LINKS = Links("http://a/p/complete", "http://a/p/compensate", "http://a/p/status")
LISTENER = Links(after="http://b/end")
S = ParticipantStatus


@pytest.mark.parametrize(
    ("text", "links"),
    [
        (
            '<http://a/undo?method=jakarta.ws.rs.PUT>; rel="compensate"; title="compensate URI"; '
            'type="text/plain",<http://a/do>; title="a, b; c"; rel="complete"',
            Links("http://a/do", "http://a/undo?method=jakarta.ws.rs.PUT"),
        ),
        ("<http://a/x,y;z>;rel=after", Links(after="http://a/x,y;z")),
        ('<http://a/e>; rel="complete compensate"', Links("http://a/e", "http://a/e")),
        ('<0>; rel="TimeLimit",  <http://a/e>; REL="After" , ', Links(after="http://a/e")),
        (" http://a/p/ \r\n", DERIVED_LINKS),
        ('<http://a/p>; rel="participant"', DERIVED_LINKS),
        ("", Links()),
        ("<http://a/p>", Links()),
    ],
)  # fmt: skip
def test_parse_links_accepts_all_forms(text: str, links: Links) -> None:
    assert parse_links(text) == links
    assert parse_links(links.header) == links


@pytest.mark.parametrize("text", ["nonsense", "http://a b", '<http://a>; rel="after" and more'])
def test_parse_links_error_quotes_invalid_text(text: str) -> None:
    with pytest.raises(ValueError, match="is not a link: write <http://host/path>"):
        parse_links(text)


@pytest.mark.parametrize(
    ("way", "answer", "known"),
    [
        (CLOSE, ParticipantResponse(200, "FailedToComplete"), CallbackResult(S.FAILED_TO_COMPLETE)),
        (
            CANCEL,
            ParticipantResponse(200, '"FailedToCompensate"\n'),
            CallbackResult(S.FAILED_TO_COMPENSATE),
        ),
        (
            CANCEL,
            ParticipantResponse(202, "FailedToComplete"),
            CallbackResult(S.FAILED_TO_COMPENSATE),
        ),
        (CANCEL, ParticipantResponse(200, "Compensating"), CallbackResult(S.COMPENSATING)),
        (CANCEL, ParticipantResponse(200, "done"), CallbackResult(S.COMPENSATED)),
        (CLOSE, ParticipantResponse(204), CallbackResult(S.COMPLETED)),
        (CANCEL, ParticipantResponse(410), CallbackResult(S.COMPENSATED)),
        (CANCEL, ParticipantResponse(202), CallbackResult(S.COMPENSATING)),
        (CLOSE, ParticipantResponse(409, "FailedToComplete"), CallbackResult(S.FAILED_TO_COMPLETE)),
        (CANCEL, ParticipantResponse(409, '"Completed"\n'), CallbackResult(S.FAILED_TO_COMPENSATE)),
        *(
            (
                CLOSE,
                ParticipantResponse(status, body),
                CallbackResult(S.COMPLETING, is_conclusive=False),
            )
            for status, body in (
                *((status, "") for status in (0, 302, 400, 404, 409, 500, 503)),
                *((409, "no"), (500, "FailedToComplete")),
            )
        ),
    ],
)
def test_classify_callback_response(
    way: LRAOutcome, answer: ParticipantResponse, known: CallbackResult
) -> None:
    assert classify_callback(way, answer) == known


@pytest.mark.parametrize(
    ("way", "answer", "known"),
    [
        (CLOSE, ParticipantResponse(200, "Completed"), CallbackResult(S.COMPLETED)),
        (CLOSE, ParticipantResponse(200, "Completing"), CallbackResult(S.COMPLETING)),
        (
            CLOSE,
            ParticipantResponse(200, "Active"),
            CallbackResult(S.COMPLETING, needs_callback=True),
        ),
        (CLOSE, ParticipantResponse(200, "FailedToComplete"), CallbackResult(S.FAILED_TO_COMPLETE)),
        (CLOSE, ParticipantResponse(200, "Compensated"), CallbackResult(S.FAILED_TO_COMPLETE)),
        (
            CANCEL,
            ParticipantResponse(200, "Completed"),
            CallbackResult(S.COMPENSATING, needs_callback=True),
        ),
        (CANCEL, ParticipantResponse(200, '"Compensated"'), CallbackResult(S.COMPENSATED)),
        (CANCEL, ParticipantResponse(200, ""), CallbackResult(S.COMPENSATING, needs_callback=True)),
        (
            CANCEL,
            ParticipantResponse(200, "<html>"),
            CallbackResult(S.COMPENSATING, needs_callback=True),
        ),
        (CANCEL, ParticipantResponse(202), CallbackResult(S.COMPENSATING)),
        (CANCEL, ParticipantResponse(410), CallbackResult(S.COMPENSATED)),
        (
            CANCEL,
            ParticipantResponse(404),
            CallbackResult(S.COMPENSATING, needs_callback=True, is_conclusive=False),
        ),
        (CANCEL, ParticipantResponse(503), CallbackResult(S.COMPENSATING, is_conclusive=False)),
        (CANCEL, ParticipantResponse(0), CallbackResult(S.COMPENSATING, is_conclusive=False)),
    ],
)
def test_classify_status_response(
    way: LRAOutcome, answer: ParticipantResponse, known: CallbackResult
) -> None:
    assert classify_status(way, answer) == known


def make_lra(*links: Links, parent: str = "") -> LongRunningAction:
    return LongRunningAction().apply(
        [LRAStarted("id", parent=parent), *map(ParticipantJoined, links)]
    )


def run_callbacks(lra: LongRunningAction, *fails: int) -> tuple[LongRunningAction, list[str]]:
    """Run all pending callbacks and return their names; the participants in `fails` fail."""
    done = []
    while lra.has_pending_callbacks:
        for number in reversed(range(len(lra.participants))):
            while task := lra.next_callback(number):
                done.append(f"{task} {number}")
                lra = lra.apply([event_for_callback(lra, number, task, has_failed=number in fails)])
    return lra, done


def event_for_callback(
    lra: LongRunningAction, number: int, task: CallbackType, *, has_failed: bool
) -> ParticipantResponded | ForgetDelivered | AfterDelivered:
    if task in (CallbackType.FORGET, CallbackType.AFTER):
        return ForgetDelivered(number) if task is CallbackType.FORGET else AfterDelivered(number)
    ended = {
        CallbackType.COMPLETE: (S.COMPLETED, S.FAILED_TO_COMPLETE),
        CallbackType.COMPENSATE: (S.COMPENSATED, S.FAILED_TO_COMPENSATE),
    }
    return ParticipantResponded(number, ended[task][has_failed])


@pytest.mark.parametrize(
    ("way", "fails", "status", "done"),
    [
        (CLOSE, (), "Closed", ["after 1", "complete 0", "after 0"]),
        (CANCEL, (), "Cancelled", ["after 1", "compensate 0", "after 0"]),
        (CLOSE, (0,), "FailedToClose", ["complete 0", "forget 0", "after 0", "after 1"]),
        (CANCEL, (0,), "FailedToCancel", ["compensate 0", "forget 0", "after 0", "after 1"]),
    ],
)
def test_lra_ends_with_requested_outcome(
    way: LRAOutcome, fails: tuple[int, ...], status: str, done: list[str]
) -> None:
    lra = make_lra(ALL_LINKS, LISTENER)
    assert lra.status == "Active" and not lra.has_pending_callbacks
    lra = lra.apply(rules.end(lra, way))
    assert lra.status == ("Closing" if way is CLOSE else "Cancelling") and not lra.is_finished
    assert not rules.end(lra, CLOSE) and not rules.end(lra, CANCEL), "the first order counts"
    lra, callbacks = run_callbacks(lra, *fails)
    assert lra.status == status and sorted(callbacks) == sorted(done)
    assert callbacks.index("after 1") > callbacks.index(done[1] if not fails else done[0])
    assert lra.is_finished is not lra.has_failed
    if lra.has_failed:
        assert lra.apply(rules.acknowledge(lra, "ann")).is_finished


def test_nested_lra_can_be_cancelled_until_parent_ends() -> None:
    nested = make_lra(ALL_LINKS, parent="outer")
    closed, done = run_callbacks(nested.apply(rules.end(nested, CLOSE)))
    assert (closed.status, done, closed.is_finished) == ("Closed", ["complete 0"], False)
    assert not rules.end(closed, CLOSE)
    cancelled, done = run_callbacks(closed.apply(rules.end(closed, CANCEL)))
    assert (cancelled.status, done) == ("Cancelled", ["compensate 0", "after 0"])
    settled, done = run_callbacks(closed.apply(rules.end(closed, CLOSE, settled=True)))
    assert (settled.status, done, settled.is_finished) == ("Closed", ["forget 0", "after 0"], True)
    assert not rules.end(settled, CANCEL)
    at_once, done = run_callbacks(nested.apply(rules.end(nested, CLOSE, settled=True)))
    assert (at_once.is_finished, done) == (True, ["complete 0", "after 0"])


def test_join_and_leave_depend_on_lra_state() -> None:
    lra = make_lra(ALL_LINKS)
    again = Links(ALL_LINKS.complete, ALL_LINKS.compensate)
    assert rules.find_participant(lra, again) == 0, "it is the same one, with fewer links"
    assert rules.join(lra, ALL_LINKS, "", 0) == [] and rules.join(lra, LISTENER, "", 0)
    closing = lra.apply(rules.end(lra, CLOSE))
    assert rules.join(closing, LISTENER, "", 0)
    both = Links(compensate="http://c/undo", after="http://c/end")
    for refused in (
        lambda: rules.join(closing, both, "", 0),
        lambda: rules.join(run_callbacks(closing)[0], LISTENER, "", 0),
        lambda: rules.leave(closing, 0),
        lambda: rules.renew(closing, 5),
        lambda: rules.begin_nested(closing, "inner"),
        lambda: rules.acknowledge(closing, "ann"),
    ):
        assert _error_status(refused) == 412
    assert _error_status(lambda: rules.leave(lra, None)) == 400
    left = lra.apply(rules.leave(lra, 0))
    assert run_callbacks(left.apply([OutcomeRequested(CANCEL)]))[1] == []
    assert rules.join(left, ALL_LINKS, "", 0) == [ParticipantJoined(ALL_LINKS)], "it can come back"


def _error_status(call: Callable[[], object]) -> int:
    with pytest.raises(LRARequestError) as refused:
        call()
    return refused.value.status


def test_earliest_time_limit_wins_and_renew_only_extends() -> None:
    lra = LongRunningAction().apply([LRAStarted("id", due_ms=100)])
    assert lra.apply(rules.join(lra, ALL_LINKS, "", 50)).due_ms == 50
    assert lra.apply(rules.join(lra, ALL_LINKS, "", 200)).due_ms == 100
    assert lra.apply(rules.renew(lra, 200)).due_ms == 200
    assert lra.apply(rules.renew(lra, 50)).due_ms == 100
    assert lra.apply(rules.renew(lra, 0)).due_ms == 0


ALLOWED = CallbackAllowlist(["http://orders:8080/api", "https://stock.example/"])


@pytest.mark.parametrize(
    ("url", "may"),
    [
        *((f"http://{host}/x", False) for host in ("localhost:1", "127.0.0.1", "127.9.9.9")),
        ("http://[::1]:8/x", False),
        ("http://orders:8080/api/undo", True),
        ("http://ORDERS:8080/api", True),
        ("https://stock.example:443/undo?a=b", True),
        ("http://orders:8080/apix", False),
        ("http://orders:8080/api/../admin", False),
        ("http://orders:8080/api/%2E%2e/admin", False),
        *(
            (f"http://orders:8080/api/{path}admin", False)
            for path in (
                "..%2f", "..%2F", "..;/", "..;a=b/", "%2e%2e%2f", ".%2e%3b/", "..%5c", "x%2f..%2f",
                "%252e%252e%252f", "%25252525252e./", "%c0%ae%c0%ae/", "%u002e%u002e/", "..%00/",
                "..%20/", "%ef%bc%8e%ef%bc%8e/", "..%3f", "x;/../",
            )
        ),
        ("http://orders:8080/api/..", False),
        ("http://orders:8080/api/v1..2/a%2Fb;c/caf%E9?next=../x", True),
        ("http://orders/api", False),
        ("https://orders:8080/api", False),
        ("https://stock.example.evil/", False),
        ("http://127.0.0.1.evil/", False),
        ("http://127.0.0.1@evil/", False),
        ("http://evil#@127.0.0.1/", False),
        ("http://evil\\@127.0.0.1/", False),
        ("ftp://127.0.0.1/", False),
        ("http:///x", False),
        ("http://localhost:port/", False),
        ("0", False),
    ],
)  # fmt: skip
def test_allowlist_checks_callback_urls(url: str, *, may: bool) -> None:
    assert (ALLOWED.rejection_reason(url) == "") is may


def test_loopback_callbacks_are_forbidden_except_for_listed_prefixes() -> None:
    allowed = CallbackAllowlist(["http://127.0.0.1:8080/"])
    assert not allowed.rejection_reason("http://127.0.0.1:8080/undo")
    for host in ("127.0.0.1:8081", "localhost:8080", "[::1]:8080", "127.1:8080", "0.0.0.0:8080"):
        assert "lra_callbacks" in allowed.rejection_reason(f"http://{host}/undo")


@pytest.mark.parametrize(
    ("value", "encoded"),
    [("a b", "a%20b"), ("#7", "%237"), ("100%", "100%25"), ("%41", "%41"), ("<7>", "%3C7%3E")],
)
def test_link_queries_are_percent_encoded(value: str, encoded: str) -> None:
    links = parse_links(
        f"<http://a/u?v={value}&w=x://y>; rel=compensate,<http://a/d>; rel=complete"
    )
    assert links == Links("http://a/d", f"http://a/u?v={encoded}&w=x://y")


def test_link_stored_without_encoding_identifies_the_same_participant() -> None:
    lra = make_lra(Links(compensate="http://a/u?v=a|b"))
    assert rules.find_participant(lra, parse_links("<http://a/u?v=a|b>; rel=compensate")) == 0


@pytest.mark.parametrize("seed", range(30))
def test_counters_agree_with_participants_in_random_histories(seed: int) -> None:
    rng = random.Random(seed)
    lra = make_lra(ALL_LINKS, DERIVED_LINKS, LISTENER, parent="outer").apply(
        [ParticipantJoined(nested="inner")]
    )
    for _ in range(40):
        number = rng.randrange(4)
        events = [
            ParticipantResponded(number, rng.choice(list(S))),
            ParticipantResponded(number, S.COMPLETED),
            ForgetDelivered(number),
            AfterDelivered(number),
            ParticipantMoved(number, rng.choice([ALL_LINKS, DERIVED_LINKS])),
            OutcomeRequested(CLOSE),
            OutcomeRequested(rng.choice(list(LRAOutcome)), settled=True),
            ParticipantLeft(number),
        ]
        lra = lra.apply(rng.choices(events, [4, 8, 3, 3, 2, 3, 1, 1]))
        assert lra.has_pending_callbacks == any(map(lra.next_callback, range(4)))
        members = [(n, p) for n, p in enumerate(lra.participants) if not p.has_left]
        assert lra.is_ending == bool(
            lra.outcome and not all(p.has_ended(lra.outcome) for _, p in members)
        )
        same = (
            n for n, p in members if not p.nested and p.links.compensate == ALL_LINKS.compensate
        )
        assert rules.find_participant(lra, ALL_LINKS) == next(same, None)


def test_skip_ends_the_action_unless_another_failure_is_unseen() -> None:
    lra = make_lra(ALL_LINKS, DERIVED_LINKS).apply([OutcomeRequested(CANCEL)])
    one = lra.apply(rules.skip(lra, 0, "ann", "gone"))
    assert one.is_ending and one.next_callback(0) is None
    both = one.apply(rules.skip(one, 1, "ann", "gone"))
    assert (both.status, both.is_finished) == ("FailedToCancel", True)
    failed = lra.apply([ParticipantResponded(1, S.FAILED_TO_COMPENSATE)])
    assert not failed.apply(rules.skip(failed, 0, "ann", "gone")).is_finished
    listening = make_lra(LISTENER).apply([OutcomeRequested(CLOSE)])
    ended = listening.apply(rules.skip(listening, 0, "ann", "gone"))
    assert (ended.status, ended.is_finished) == ("Closed", True)
    assert _error_status(lambda: rules.skip(make_lra(ALL_LINKS), 0, "ann", "gone")) == 412


def test_allowlist_rejects_invalid_prefix() -> None:
    for prefix in ("orders:8080", "http://", "*"):
        with pytest.raises(ConfigurationError, match="lra_callbacks has"):
            CallbackAllowlist([prefix])
