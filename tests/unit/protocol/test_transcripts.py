"""Run every transcript in `testdata` and compare the output with the recorded one.

`pytest tests/unit/protocol --rewrite` records the current output. Review the diff, and commit only
changes that you understand.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.protocol.script import Script

TESTDATA = Path(__file__).parent / "testdata"
TRANSCRIPTS = sorted(TESTDATA.glob("*.txt"))


@pytest.mark.parametrize("story", TRANSCRIPTS, ids=lambda story: story.stem)
def test_transcript(story: Path, rewrite: bool) -> None:
    recorded = story.read_text("utf-8")
    played = Script().play(recorded)
    if rewrite:
        story.write_text(played, "utf-8")
        return
    assert played == recorded, f"{story.name} differs from the current output (see --rewrite)"


def test_transcripts_have_titles() -> None:
    untitled = [
        transcript.name
        for transcript in TRANSCRIPTS
        if not transcript.read_text("utf-8").startswith("# ")
    ]
    assert not untitled
