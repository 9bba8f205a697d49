"""The lifetime of a worker's records about sagas."""

from __future__ import annotations

import pytest

from syncpoint.saga.worker.discovery.watch_list import Block, Handover, WatchList


def scan(watched, listed=(), driven=(), awaited=()):
    watched.begin_scan()
    watched.end_scan(listed, driven, awaited)


@pytest.mark.parametrize("reason", ["listed", "driven"])
def test_record_is_kept_only_while_its_saga_is_listed_or_driven(reason):
    watched = WatchList()
    record = watched.watch("run")
    scan(watched, **{reason: {"run"}})
    assert watched.get("run") is record
    scan(watched)
    assert not watched.items()


def test_request_during_a_scan_lasts_until_the_next_one():
    watched = WatchList()
    watched.begin_scan()
    watched.watch("run").should_retake = True
    watched.end_scan((), (), ())
    assert watched.needs_scan(driven=())
    assert not watched.needs_scan(driven={"run"})
    scan(watched)
    assert not watched.needs_scan(driven=())


def test_waiting_caller_keeps_the_reason_without_causing_scans():
    watched = WatchList()
    watched.watch("run").block = Block(3, "newer code")
    watched.watch("run").handover = Handover("newer code")
    assert watched.needs_scan(driven=())
    scan(watched, awaited={"run"})
    assert watched.get_block("run") == Block(3, "newer code")
    assert not watched.needs_scan(driven=())
    scan(watched)
    assert not watched.items()


@pytest.mark.parametrize("end", [WatchList.end_owner_change, WatchList.forget])
def test_owner_change_outlasts_scans_and_is_counted_once(end):
    watched = WatchList()
    watched.begin_owner_change("run")
    watched.begin_owner_change("run")
    scan(watched)
    assert watched.is_changing_owner("run")
    assert watched.changing_owner == 1
    end(watched, "run")
    end(watched, "run")
    assert not watched.is_changing_owner("run")
    assert watched.changing_owner == 0
