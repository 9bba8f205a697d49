"""The examples and the manual keep the messages of Syncpoint's exceptions from HTTP clients."""

from __future__ import annotations

import re

from tests.integration.howto.page import DOCS
from tests.integration.howto.serving import EXAMPLES

APPLICATION_ERRORS = re.compile(r"error: (Declined|OutOfStock)\)")


def test_handlers_send_only_the_messages_of_their_own_exceptions() -> None:
    found = []
    for path in (*EXAMPLES.rglob("*.py"), *DOCS.rglob("*.md")):
        lines = path.read_text("utf-8").splitlines()
        for previous, line in zip(["", *lines], lines, strict=False):
            responds = re.search(r"Response\(|HTTPException\(|abort\(|return \{", line)
            quotes = re.search(r"(str|repr)\(error\)|\{error(!r)?\}", line)
            if responds and quotes and not APPLICATION_ERRORS.search(previous):
                found.append(f"{path.name}: {line.strip()}")
    assert found == []
