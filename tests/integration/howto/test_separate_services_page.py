"""Build, break and repair the guide's two services, with only the page's files and commands."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.integration.howto.page import BLOCK, blocks, guide
from tests.repository.docs.terminal import TerminalCommand
from tests.support.browser import chromium, open_page
from tests.support.servers.postgres import new_server, query
from tests.support.waiting import PATIENCE, until_blocking

TEXT = guide("separate-services")
SETUP, EXPORT_LOG, STOCK, ORDERS, DASHBOARD, MIGRATION, UNIT_TEST = blocks(TEXT, "sh")
FIRST_ORDERS, WAITING, REPAIRED = blocks(TEXT, "console")
[BAD_DEPLOY] = [block for block in blocks(TEXT, "python") if block.startswith("TAKE")]


class ReaderProject:
    """The reader's directory and terminals, with this test's addresses in place of the guide's."""

    def __init__(self, directory: Path, server: EmbeddedServer) -> None:
        self.directory = directory
        self.server = server
        self.cleanup = ExitStack()
        [self.port] = free_ports(1)
        paths = (Path(sys.executable).parent, find_binaries(server.major), os.environ["PATH"])
        self.environment = {
            "PATH": os.pathsep.join(map(str, paths)),
            "HOME": str(directory),
            "PGPASSWORD": server.password,
        }
        for _, block in BLOCK.findall(TEXT):
            if file := re.match(r"(?:#|--) (\w+\.\w+)\n", block):
                (directory / file[1]).write_text(block)

    def _build_script(self, commands: str) -> str:
        script = (EXPORT_LOG + commands).replace("8000", str(self.port))
        return script.replace("localhost:5432", self.server.address)

    def run(self, commands: str) -> str:
        return subprocess.check_output(
            ["bash", "-ec", self._build_script(commands)],
            cwd=self.directory,
            env=self.environment,
            text=True,
            timeout=PATIENCE,
        )

    def start(self, commands: str) -> TerminalCommand:
        exports, _, command = self._build_script(commands).strip().rpartition("\n")
        terminal = TerminalCommand(f"{exports}\nexec {command}", self.directory, self.environment)
        self.cleanup.callback(terminal.close)
        return terminal

    def start_service(self, commands: str, log: str) -> TerminalCommand:
        """Send the output to a file, because an unread terminal would block the service."""
        (self.directory / log).write_text("")
        return self.start(f"{commands.strip()} >{log} 2>&1")

    def wait_for_log(self, log: str, text: str) -> None:
        until_blocking(lambda: text in (self.directory / log).read_text())

    def follow(self, transcript: str) -> None:
        """Repeat each command until it prints the guide's output. All of them are idempotent."""
        for command, output in re.findall(r"\$ (.*)\n(.*)", transcript):

            def prints_output(command: str = command, output: str = output) -> bool:
                return self.run(f"{command} -sS") == output

            until_blocking(prints_output)

    def read_pieces_and_money(self) -> tuple[int, int]:
        [(pieces,)] = query(self.server.url("store_stock"), "SELECT pieces FROM item")
        [(money,)] = query(self.server.url("store_orders"), "SELECT money FROM wallet")
        return pieces, money


@pytest.fixture
def project(tmp_path: Path) -> Iterator[ReaderProject]:
    with new_server() as server:  # the guide's roles would outlive the test on a shared server
        project = ReaderProject(tmp_path, server)
        with project.cleanup:
            yield project


def repair_from_dashboard(project: ReaderProject) -> None:
    daemon = project.start(f"{DASHBOARD.strip()} --port 0")
    daemon.read_until("...\nTo log in, open ... minutes)\n...")
    [link] = re.findall(r"To log in, open (\S+)", daemon.output)
    executable = chromium()
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=executable) as browser,
        open_page(browser, link) as page,
    ):
        page.goto(link)
        needs_attention = page.get_by_role("navigation").get_by_role("link", name="Needs attention")
        needs_attention.click()
        group = page.get_by_role("row").filter(has_text="UndefinedColumn")
        expect(group).to_contain_text("reserve in stock")
        group.get_by_role("link", name="o3").click()
        expect(page.get_by_role("main")).to_contain_text("conn.execute(TAKE")

        project.run(MIGRATION)
        project.follow(WAITING)
        needs_attention.click()
        group.get_by_role("button", name="Resume …").click()
        page.get_by_label("Reason").fill("migrated")
        page.get_by_role("button", name="Resume").click()
        expect(page.get_by_role("main")).to_contain_text("1 of 1 were processed")


def test_order_survives_bad_deploy_and_is_repaired_from_dashboard(project: ReaderProject) -> None:
    project.run(SETUP)
    stock = project.start_service(STOCK, "stock.log")
    project.start_service(ORDERS, "orders.log")
    project.wait_for_log("orders.log", "Uvicorn running")
    project.follow(FIRST_ORDERS)
    sold_out = WAITING.replace("o3", "o4").replace("chair", "table")
    project.follow(sold_out.replace("RUNNING", "refused: no table is left"))
    project.follow('$ curl 127.0.0.1:8000/orders/unknown\n{"detail":"Not Found"}')
    until_blocking(lambda: project.read_pieces_and_money() == (9, 70))

    stock.process.send_signal(signal.SIGINT)
    stock.wait()
    project.follow(WAITING)
    module = project.directory / "stock.py"
    module.write_text(re.sub(r"TAKE = .*\n", BAD_DEPLOY, module.read_text()))
    project.start_service(STOCK, "stock.log")
    project.wait_for_log("stock.log", "UndefinedColumn")
    project.wait_for_log("stock.log", "parked")
    assert project.read_pieces_and_money() == (9, 70)

    repair_from_dashboard(project)
    project.follow(REPAIRED)
    until_blocking(lambda: project.read_pieces_and_money() == (8, 40))


def test_unit_test_passes_without_databases_or_stock(project: ReaderProject) -> None:
    (project.directory / "stock.py").unlink()
    project.environment["PYTEST_ADDOPTS"] = "--strict-markers"
    assert "1 passed" in project.run(UNIT_TEST)
