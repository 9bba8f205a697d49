"""Commands that read the decision log, when the configured log does not exist."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from syncpoint._operations.cli import main

ID, REASON = "0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11", ("--reason", "ticket 17")


@pytest.mark.parametrize(
    "command",
    [
        ("list",), ("show", ID), ("recover",), ("drain",), ("resolve", ID, "abort", *REASON),
        ("forget", ID, *REASON), ("sagas", "list"), ("sagas", "show", "order-42"),
        ("sagas", "cancel", "order-42", *REASON),
    ],
    ids=" ".join,
)  # fmt: skip
def test_missing_log_is_reported_and_not_created(
    command: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An empty log would report that nothing is in doubt, whatever the databases hold."""
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "shop"\nlog = "sqlite:///mistyped.db"\n')
    assert main([*command, "--config", str(config)]) == 2
    output, errors = capsys.readouterr()
    expected = (
        f"syncpoint: there is no decision log at {tmp_path}/mistyped.db, which the setting `log`"
    )
    assert output == "" and errors.startswith(expected) and errors.count("\n") == 1
    assert os.listdir(tmp_path) == ["syncpoint.toml"]
