"""The commands in the operations pages are valid, and their monitoring snippets work."""

from __future__ import annotations

import re
import shlex

import prometheus_client
import pytest
import typer
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from syncpoint._operations.cli import app
from syncpoint.coordinator import tracing
from tests.integration.howto.page import BLOCK, DOCS, blocks
from tests.support.coordinator.recording_shop import RecordingShop

PAGES = (
    "dashboard",
    "deployment",
    "kafka",
    "monitoring",
    "security",
    "stuck-sagas",
    "troubleshooting",
    "upgrading",
)
ROOT_COMMAND = typer.main.get_command(app)


def read_page(name):
    return (DOCS / "operations" / f"{name}.md").read_text("utf-8")


def parse_command(line):
    """Parse a command's arguments without running it."""
    command, arguments = ROOT_COMMAND, shlex.split(line, comments=True)[1:]
    while hasattr(command, "commands"):
        command = command.commands[arguments.pop(0)]
    command.make_context("syncpoint", arguments)


@pytest.mark.parametrize("name", PAGES)
def test_documented_commands_are_accepted(name):
    page = read_page(name)
    lines = re.findall(r"`(syncpoint [^`]+)`", BLOCK.sub("", page))
    lines += re.findall(r"^syncpoint [^>\n]+", "".join(blocks(page, "sh")), re.MULTILINE)
    assert lines
    for line in lines:
        parse_command(line)


@pytest.mark.parametrize("line", ["syncpoint sagas retry ID", "syncpoint list --stuck"])
def test_command_check_rejects_missing_and_unknown_options(line):
    with pytest.raises(typer.TyperException):
        parse_command(line)


async def test_metrics_snippet_exports_transactions(monkeypatch):
    registry, shop = prometheus_client.CollectorRegistry(), RecordingShop()
    monkeypatch.setattr(prometheus_client, "REGISTRY", registry)
    exec(blocks(read_page("monitoring"), "python")[0], {"coordinator": shop.coordinator})
    async with shop.coordinator:
        await shop.sell()
    assert registry.get_sample_value("syncpoint_transactions_total", {"outcome": "committed"}) == 1


async def test_tracing_snippet_uses_global_provider(monkeypatch):
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # OpenTelemetry cannot unset a global provider, which would leak into other tests.
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    shop = RecordingShop()
    exec(blocks(read_page("monitoring"), "python")[-1], {})
    try:
        async with shop.coordinator:
            await shop.sell()
    finally:
        tracing.uninstall()
    assert exporter.get_finished_spans()
