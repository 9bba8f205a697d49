"""The shortcuts for large texts agree with the slower rules, and do not read every token."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator, Sequence
from functools import partial

import pytest

from syncpoint.participants import sql_scanner
from syncpoint.participants.mysql import statements as mysql
from syncpoint.participants.postgres.connection import statement_cache, statement_text
from syncpoint.participants.postgres.orm import session_changes
from syncpoint.participants.postgres.sql import unpreparable

WORDS = (
    "prepare", "PrePare", "SEARCH_path", "isolation", "READ", " only", "transaction_read_only",
    "foreign ", "table", "schema", "revoke", "session_", "authorization", "reset ", "all",
    "pg_notify", "pg_export_snapshot", "(", "--", "/*", " ", "\n", "_", "é", "d", "🙂",
)  # fmt: skip
SQL_PARTS = (
    *"''''\"`\\;@$#-/*eE1é (\n",
    "--", "/*", "*/", "/*!", "$$", "$a$", "$1", "';'", r"'\''", r"E'\''", r'"\""', "; COMMIT ",
    "; NOTIFY a ", " set_config(a) ", " pg_try_advisory_lock(1) ", " INTO TEMP ", " INTO LOCAL ",
    " INTO GLOBAL ", " THEN RESET ",
)  # fmt: skip
CLASSIFIERS = {
    "end": partial(statement_text.find_transaction_end, standard_strings=True),
    "end with escapes": partial(statement_text.find_transaction_end, standard_strings=False),
    "unpreparable": unpreparable.prevents_prepare.__wrapped__,
    "PostgreSQL session": session_changes._check.__wrapped__,
    "MySQL session": mysql.may_change_session.__wrapped__,
}


def generate_texts(starts: Sequence[str], parts: Sequence[str]) -> Iterator[str]:
    generator = random.Random(1)
    for _ in range(10_000):
        chosen = generator.choices(parts, k=generator.randint(1, 7))
        yield generator.choice(starts) + "".join(chosen)


@pytest.mark.parametrize(
    ("search", "rule"),
    [
        (statement_cache._mentions_session_change, r"\bprepare\b|search_path"),
        (lambda text: unpreparable._CALL.search(text), r"\b(pg_notify|pg_export_snapshot)\s*\("),
        (
            statement_text.may_set_modes,
            r"isolation|read(\s+only|\s*[/-][*-])|transaction_read_only|foreign\s+(table|schema)"
            r"|revoke\s|session[\s_]+authorization|reset\s+all",
        ),
    ],
    ids=["session", "call", "modes"],
)
def test_search_agrees_with_its_rule(search, rule):
    for text in generate_texts([""], WORDS):
        assert bool(search(text)) == bool(re.search(rule, text, re.IGNORECASE)), text


@pytest.mark.parametrize("classify", CLASSIFIERS.values(), ids=CLASSIFIERS)
def test_shortcut_agrees_with_all_tokens(classify, monkeypatch):
    texts = generate_texts(["INSERT INTO t ", "UPDATE t SET ", "SELECT ", "SET "], SQL_PARTS)
    results = {text: classify(text) for text in texts}
    assert len(set(results.values())) > 1

    for module in sql_scanner, session_changes, mysql:
        monkeypatch.setattr(module, "is_plain_statement", lambda *_, **__: False)
    for text, result in results.items():
        assert classify(text) == result, text


@pytest.mark.parametrize("classify", CLASSIFIERS.values(), ids=CLASSIFIERS)
def test_values_of_a_bulk_insert_are_not_tokenized(classify, monkeypatch):
    tokens = []
    find_end = sql_scanner._find_end
    monkeypatch.setattr(sql_scanner, "_find_end", lambda m: tokens.append(m) or find_end(m))
    rows = ", ".join(["(-1, 'it''s done; commit; notify a@b')"] * 1000)

    assert not classify(f'INSERT INTO "t" VALUES {rows};')
    assert len(tokens) < 10
