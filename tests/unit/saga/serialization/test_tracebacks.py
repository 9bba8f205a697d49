"""Recorded tracebacks are bounded, have their causes, and are stored once."""

from __future__ import annotations

from syncpoint.saga.core.tracebacks import MAX_TRACEBACKS, TracebackIndex
from syncpoint.saga.serialization.tracebacks import (
    MAX_TRACEBACK_BYTES,
    CapturedTraceback,
    capture_traceback,
)


def capture(function, arguments=b"{}"):
    try:
        function()
    except Exception as error:
        return capture_traceback(error, arguments, with_message=True)
    raise AssertionError("nothing was raised")


def test_traceback_has_causes_and_group_members_but_no_variables_or_secrets():
    def fail():
        variable, secret = "".join(["can", "ary"]), "".join(["hun", "ter2"])
        try:
            raise ExceptionGroup("both", [KeyError(secret), OSError(f"db://a:{variable}@b")])
        except Exception as error:
            raise RuntimeError("outer") from error

    text = capture(fail, b'{"login": {"token": "hunter2"}}').text
    assert "canary" not in text and "hunter2" not in text
    order = [text.index(part) for part in ("KeyError: ", "ExceptionGroup: both", "direct cause")]
    assert order == sorted(order) and "OSError: db://a:" in text
    assert text.endswith('raise RuntimeError("outer") from error\nRuntimeError: outer')


def test_traceback_of_deep_recursion_and_long_chain_is_bounded():
    def ping(depth):
        return pong(depth - 1) if depth else 1 / 0

    def pong(depth):
        return ping(depth)

    def wrap(depth):
        try:
            wrap(depth - 1) if depth else ping(200)
        except Exception as error:
            raise ValueError(f"{depth} \udcff" + "é" * 100_000) from error

    text = capture(lambda: wrap(30)).text
    assert len(text.encode()) <= MAX_TRACEBACK_BYTES
    assert "frames omitted" in text and "ZeroDivisionError" in text and "ValueError: 30" in text


def test_traceback_survives_a_cycle_and_a_broken_str():
    class Broken(Exception):
        def __str__(self):
            raise TypeError

    first, second = Broken(), KeyError("k")
    first.__cause__, second.__cause__ = second, first
    assert "Broken: <str() failed>" in capture_traceback(first, b"", with_message=True).text


def record_all(captured):
    index, records = TracebackIndex(), []
    for item in captured:
        records.append(index.to_record(item))
        index.add(records[-1])
    return index, records


def test_index_stores_alternating_tracebacks_once_each():
    index, records = record_all(CapturedTraceback("ab"[n % 2], n % 2) for n in range(5000))
    assert [record.text for record in records if record.text] == ["a", "b"]
    assert [index.texts[record.id] for record in records[-2:]] == ["a", "b"]


def test_index_samples_tracebacks_that_differ_only_in_messages():
    similar = [CapturedTraceback(f"request {n}", 1) for n in range(5000)]
    index, records = record_all([*similar, CapturedTraceback("elsewhere", 2)])
    assert len(index.texts) < 20 and not records[-2].is_exact
    assert records[-1].text == "elsewhere"


def test_index_is_bounded_for_distinct_sites():
    index, _ = record_all(CapturedTraceback(str(n), n) for n in range(1000))
    assert len(index.texts) == MAX_TRACEBACKS
