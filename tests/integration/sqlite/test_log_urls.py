"""Log URLs: errors for invalid ones, and the log that a valid one opens."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.memory import MemoryLog


@pytest.mark.parametrize(
    ("url", "match"),
    [
        ("log.db", "no scheme"),
        ("sqlite://log.db", r"2 slashes .* write sqlite:///log.db"),
        ("sqlite:log.db", "0 slashes"),
        ("sqlite:/var/log.db", r"1 slashes .* sqlite:////var/log.db for an absolute"),
        ("sqlite:///", "empty path"),
        ("sqlite:////", "empty path"),
        ("sqlite:///logs/", "names a directory"),
        ("sqlite:///:memory:", "write memory:"),
        ("sqlite:///log.db?mode=ro", r"'\?mode=ro' after its path"),
        ("sqlite:///log.db#one", "'#one' after its path"),
        ("memory://name", "has a path"),
        ("http://one,two,three/prefix", "http: is not built into this version"),
        ("etcd://user:secret@one,two", "has no prefix"),
        ("paxos://log:secret@one,two/shop", "three databases or five, and its URL names 2"),
        ("paxos://log:secret@one,two,one/shop", "names one twice"),
        ("paxos://log:secret@one,two,three/shop?failover=lossless", "no meaning for paxos"),
        ("paxos://log:secret@one,two,three/shop?sslmood=on", "as in paxos://"),
        ("paxos://log:sec/ret@one,two,three/shop", "write @ as %40"),
        ("mysql://user:secret@host/db", "no log of the kind mysql:"),
        ("", "no scheme"),
    ],
)
def test_invalid_log_url_is_explained(url: str, match: str) -> None:
    with pytest.raises(ConfigurationError, match=match) as caught:
        open_log(url)
    assert "secret" not in str(caught.value)


async def test_sqlite_urls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    relative, _ = open_log("sqlite:///log.db")
    absolute, members = open_log(f"sqlite:///{tmp_path}/log.db")
    assert os.listdir(tmp_path) == []
    assert await relative.open() == await absolute.open()
    assert "log.db.members" in repr(members)
    await relative.close()
    await absolute.close()


async def test_memory_urls() -> None:
    logs = [open_log(url)[0] for url in ("memory:", "memory:", "memory:a", "memory:a", "memory:b")]
    assert all(isinstance(log, MemoryLog) for log in logs)
    identities = [await log.open() for log in logs]
    assert identities[2] == identities[3]
    assert len({identity.id for identity in identities}) == 4
