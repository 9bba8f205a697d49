"""Findings of `syncpoint check` for a log in etcd; checking writes nothing."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import msgspec
import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.cli import app
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.embedded.etcd import QUICK, EmbeddedEtcd
from syncpoint.coordinator.errors import LogFull
from syncpoint.coordinator.log.base import Incident, Proposal
from syncpoint.coordinator.log.etcd import EtcdLog, cluster
from syncpoint.coordinator.log.etcd.check import check_version
from syncpoint.coordinator.log.kv.store import Keyspace
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.stores.etcd import client
from syncpoint.coordinator.stores.etcd.messages import EtcdMemberStatus, EtcdURL
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.integration.conformance.log_suite import LogHarness
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.servers.etcd import connected, ensure_running, new_prefix

MUST, NOTE, OK = Level.MUST_CHANGE, Level.NOTE, Level.OK


async def run_check(url: str) -> dict[str, Finding]:
    findings = (await EtcdLog(EtcdURL.parse(url)).check(Settings())).findings
    assert len({finding.subject for finding in findings}) == len(findings)
    assert all(finding.fix or finding.level is OK for finding in findings)
    return {finding.subject: finding for finding in findings}


def levels(findings: dict[str, Finding]) -> dict[str, Level]:
    """Return the levels of the findings that are not OK."""
    return {
        finding.subject: finding.level for finding in findings.values() if finding.level is not OK
    }


async def write(url: str, name: str, value: bytes) -> None:
    async with connected(url) as client:
        key = f"{client.url.prefix}/{name}".encode()
        await client.perform(KVTransaction(then=(Put(key, value),)))


async def test_check_healthy_etcd_cluster(etcd_three: EmbeddedEtcd) -> None:
    url = etcd_three.url(new_prefix())
    findings = await run_check(url)
    assert levels(findings) == {}
    assert "all 3 members answer" in findings["place"].message
    assert "the first process that opens it creates the log" in findings["log"].message
    assert "syncs to its disk" in findings["durability"].message
    async with connected(url) as client:
        assert (await client.get(Get(*Keyspace(client.url.prefix).everything))).count == 0
    harness = LogHarness(lambda: EtcdLog(EtcdURL.parse(url)))
    log = await harness.open()
    checked = await log.check(Settings())  # type: ignore[attr-defined]
    assert harness.identity is not None and checked.log == harness.identity.id
    await harness.close()


async def test_check_counts_unfinished_decisions(etcd: EmbeddedEtcd) -> None:
    url = etcd.url(new_prefix())
    harness = LogHarness(lambda: EtcdLog(EtcdURL.parse(url)))
    log = await harness.open()
    for _ in range(3):
        transaction = harness.draw()
        await log.propose(Proposal(transaction, harness.commit(transaction, "orders")))
    await log.report(Incident("sp:foreign", "stock", None, "below the horizon", 1_000))
    findings = await run_check(url)
    assert findings["unfinished"].message.startswith("3 decisions")
    assert levels(findings) == {"place": NOTE, "incidents": NOTE}
    assert "is a single member" in findings["place"].message
    await log.raise_horizon(id_floor(int(time.time() * 1000) + 3_600_000))
    assert "behind the log's horizon" in (await run_check(url))["clock"].message
    await harness.close()


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("colour", b"blue", "holds another application's keys, such as"),
        ("log", b"blue", "no decision log of Syncpoint"),
        ("log", b'{"syncpoint": "decision log", "format": 9}', "made by a newer version"),
    ],
)
async def test_check_reports_foreign_or_newer_log(
    name: str, value: bytes, message: str, etcd: EmbeddedEtcd
) -> None:
    url = etcd.url(new_prefix())
    await write(url, name, value)
    wrong = [finding for finding in (await run_check(url)).values() if finding.level is MUST]
    assert len(wrong) == 1 and message in wrong[0].message


async def test_check_reports_unreachable_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "REQUEST_SECONDS", 0.1)
    findings = await run_check(f"etcd://{CLOSED_ADDRESS}/shop")
    assert levels(findings) == {"place": MUST}


async def test_check_reports_unreachable_member(etcd_three: EmbeddedEtcd) -> None:
    etcd_three[1].kill()
    findings = await run_check(etcd_three.url(new_prefix()))
    assert levels(findings) == {"place": NOTE}
    assert etcd_three[1].address in findings["place"].message


async def test_check_reports_no_fsync_and_full_quota() -> None:
    settings = {**QUICK, "unsafe-no-fsync": "true", "quota-backend-bytes": str(1 << 20)}
    with EmbeddedEtcd(1, settings) as etcd:
        findings = await run_check(etcd.url())
        assert levels(findings) == {"place": NOTE, "durability": MUST}
        assert "--unsafe-no-fsync" in findings["durability"].fix
        assert findings["space"].message.endswith("of a quota of 1 MB")
        with pytest.raises(LogFull):
            for number in range(100):
                await write(etcd.url(), f"{number}", bytes(100_000))
        findings = await run_check(etcd.url())
        assert findings["space"].level is MUST and "alarm disarm" in findings["space"].fix


@pytest.mark.parametrize(
    ("members", "voters", "fix"),
    [
        (("3.5.2", "3.5.3"), 3, "3.5.6"),
        (("3.5.0",), 1, "3.5.6"),
        (("3.5.5",), 1, "3.5.6"),
        (("3.5.5", "3.5.21", "3.5.21"), 3, "3.5.6"),
        (("3.4.16",), 1, "3.4.21"),
        (("3.4.20", "3.5.4"), 1, "3.4.21 or 3.5.6"),
        (("3.4.16",), 3, ""),
        (("3.4.21",), 1, ""),
        (("3.5.21", "3.4.23"), 2, ""),
        (("3.6.1",), 1, ""),
        (("",), 1, ""),
    ],
)
def test_check_reports_versions_that_lose_data(
    members: tuple[str, ...], voters: int, fix: str
) -> None:
    finding = check_version([EtcdMemberStatus("a:2379", member) for member in members], voters)
    assert finding.level is (MUST if fix else OK)
    assert finding.fix == (f"upgrade etcd to {fix} or later, one member at a time" if fix else "")


async def test_only_commands_open_an_affected_single_member(
    etcd_servers: dict[str, EmbeddedEtcd],
    etcd_three: EmbeddedEtcd,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    """The oldest available server has the fix, so the table of affected versions is patched."""
    url = f"etcd://{ensure_running(etcd_servers['old'])[0].address}/{new_prefix()}"
    async with Coordinator(url, cluster="shop"):
        pass
    alone = msgspec.structs.replace(cluster.DATA_LOSS_BUGS[1], fixed_in=(99,))
    monkeypatch.setattr(cluster, "DATA_LOSS_BUGS", (alone,))
    for sweep in (True, False):
        with pytest.raises(ConfigurationError, match=r"member that is killed.*upgrade etcd to 99"):
            await Coordinator(url, cluster="shop").open(sweep=sweep)
    assert (await run_check(url))["version"].level is MUST
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{url}"\n')
    copy = ["log", "copy", url, f"sqlite:///{tmp_path}/log.db"]
    for line in (["recover", "--config", str(config)], copy):
        assert await asyncio.to_thread(app, line, standalone_mode=False) == 0
    one_of_three = f"etcd://{etcd_three[0].address}/{new_prefix()}"
    async with Coordinator(one_of_three, cluster="shop"):
        pass
