"""The adapter in `examples/spool` works as its page says."""

from __future__ import annotations

import ast
import asyncio
import importlib
import json
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest
from msgspec.structs import replace

from syncpoint import Coordinator, Settings, adapter, testing
from syncpoint.participants.conformance import binding, opened, prepared
from syncpoint.testing.conformance import CHECKS, RELEASE_CHECKS, SERVICE_CHECKS, STRICT_CHECKS
from tests.integration.howto import page

TEXT = page.reference("writing-a-participant")
EXAMPLE = page.DOCS.parent / "examples" / "spool"


@pytest.fixture
def example(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """Put the example on the path, and yield its test module."""
    monkeypatch.syspath_prepend(EXAMPLE)
    yield importlib.import_module("test_spool")
    del sys.modules["test_spool"], sys.modules["spool"]


async def messages(spool, state: str) -> list[list[str]]:
    rows = await spool.query("SELECT messages FROM batch WHERE state = ?", state)
    return [json.loads(row) for row in rows]


def test_example_imports_only_the_public_api() -> None:
    for node in ast.walk(ast.parse((EXAMPLE / "spool.py").read_text("utf-8"))):
        if isinstance(node, ast.Import):
            assert {alias.name for alias in node.names} <= sys.stdlib_module_names
        elif isinstance(node, ast.ImportFrom) and node.module not in sys.stdlib_module_names:
            assert node.module == "syncpoint.adapter"
            assert {alias.name for alias in node.names} <= set(adapter.__all__)


def test_page_shows_the_whole_harness_and_excerpts_of_the_adapter() -> None:
    page.assert_excerpts(TEXT, EXAMPLE, ignore="test_spool.py")
    source = (EXAMPLE / "test_spool.py").read_text("utf-8")
    assert dict(page.snippets(TEXT))["test_spool.py"] == source[source.index("import asyncio") :]


async def test_example_purges_only_consumed_rows_that_the_log_has_released(example, tmp_path):
    class Retention:
        async def read_retention(self):
            return recent.xid.transaction, {unfinished.xid.transaction}

    harness = example.SpoolHarness(tmp_path / "mail.db")
    ours, theirs = replace(binding(), notes=Retention()), binding()
    async with opened(harness, ours) as mail:
        branches = [await prepared(harness, mail, bound) for bound in (theirs, *[ours] * 4)]
        foreign, old, unread, unfinished, recent = branches
        for branch in branches:
            await mail.commit(branch)
        await mail.query("UPDATE batch SET messages = NULL WHERE xid <> ?", str(unread.xid))
        await mail.purge()
        for branch in (foreign, unread, unfinished, recent):
            assert await mail.commit(branch) == adapter.FINISHED
        assert (await mail.commit(old)).kind is adapter.BranchOutcomeKind.HEURISTIC_HAZARD


def test_page_names_only_exported_protocols() -> None:
    section = TEXT.partition("## Optional protocols")[2].partition("\n## ")[0]
    names = set(re.findall(r"`([A-Z]\w+)`", section))
    assert names and names <= set(adapter.__all__)


@pytest.mark.parametrize(
    "check",
    CHECKS + RELEASE_CHECKS + SERVICE_CHECKS + STRICT_CHECKS,
    ids=lambda check: check.__name__,
)
async def test_example_conforms(check, example: ModuleType, tmp_path: Path) -> None:
    # The example's test runs its own event loop.
    await asyncio.to_thread(example.test_conformance, check, tmp_path)


async def test_example_commits_and_aborts_with_another_participant(example, tmp_path) -> None:
    mail, stock = example.Spool("mail", tmp_path / "mail.db"), testing.Memory("stock")
    async with testing.coordinator(mail, stock) as coordinator:
        async with coordinator.transaction():
            await asyncio.gather(mail.send("one"), mail.send("two"), stock.put("sold", 1))
        with pytest.raises(adapter.TransactionAborted), testing.vote_no(stock):
            async with coordinator.transaction():
                await mail.send("three")
                await stock.put("sold", 2)
        await testing.assert_atomic(coordinator)
    assert await messages(mail, "committed") == [["one", "two"]]
    assert stock.committed == {"sold": 1}


@pytest.mark.parametrize(("point", "sent"), [("decide:before", []), ("decide:after", [["one"]])])
async def test_example_recovers_after_a_crash(example, tmp_path, point, sent) -> None:
    mail = example.Spool("mail", tmp_path / "mail.db")
    coordinator = testing.coordinator(mail)
    await coordinator.open()
    async with testing.crash_at(coordinator, point), coordinator.transaction():
        await mail.send("one")
    assert await messages(mail, "prepared") == [["one"]]
    await testing.assert_atomic(coordinator)
    assert await messages(mail, "prepared") == []
    assert await messages(mail, "committed") == sent


async def test_example_is_configured_through_its_entry_point(
    example: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project, configuration = page.blocks(TEXT, "toml")
    [(group, kinds)] = tomllib.loads(project)["project"]["entry-points"].items()
    [(kind, target)] = kinds.items()
    installed = tmp_path / "site" / "spool-1.0.dist-info"
    installed.mkdir(parents=True)
    (installed / "METADATA").write_text("Name: spool\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text(f"[{group}]\n{kind} = {target}\n")
    monkeypatch.syspath_prepend(installed.parent)
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "syncpoint.toml"
    path.write_text(f'cluster = "shop"\nlog = "sqlite:///syncpoint.db"\n{configuration}')

    async with Coordinator.from_config(path) as coordinator:
        [mail] = coordinator.participants
        async with coordinator.transaction():
            await mail.send("one")
    assert await messages(example.Spool("mail", tmp_path / "mail.db"), "committed") == [["one"]]


async def test_example_check_reports_missing_directory(example, tmp_path) -> None:
    mail = example.Spool("mail", tmp_path / "spool" / "mail.db")
    assert isinstance(mail, adapter.Checkable)
    [missing] = await mail.check(None, Settings())
    mail.path.parent.mkdir()
    [present] = await mail.check(None, Settings())
    assert (missing.level, present.level) == (adapter.Level.MUST_CHANGE, adapter.Level.OK)
