"""A statement that is stored or displayed has no literals."""

from __future__ import annotations

import pytest

from syncpoint.coordinator import description
from syncpoint.coordinator.sql_masking import mask_literals


@pytest.mark.parametrize(
    ("statement", "masked"),
    [
        (
            "UPDATE t1 SET a = 'it''s', b = -1.5e3 WHERE \"c 2'\" = $1 AND d = %(d_1)s",
            "UPDATE t1 SET a = '***', b = -*** WHERE \"c 2'\" = $1 AND d = %(d_1)s",
        ),
        ("SELECT $$a'b$$, $x$a$$b$x$, 0xFF", "SELECT '***', '***', ***"),
        ("SELECT 'truncated by the ser", "SELECT '***'"),
        (r"SELECT E'it\'s private', 'too'", "SELECT E'***'…"),
        ("-- don't\nSELECT 'a' /* shop user='ann' */", "\nSELECT '***' /* shop user='***' */"),
        ("/* don't */ SELECT 'a'", "/* don'***'*/ SELECT '***'"),
    ],
)
def test_literals_are_masked(statement, masked):
    assert mask_literals(statement) == masked
    assert mask_literals(masked) == masked


def test_double_quotes_of_mysql_are_strings():
    statement = "UPDATE `it's 1` SET a = \"private\" # don't\nWHERE b = 'too'"
    masked = "UPDATE `it's 1` SET a = '***' \nWHERE b = '***'"
    assert mask_literals(statement, is_mysql=True) == masked


def test_statements_that_an_earlier_release_stored_are_masked_when_read():
    statement = "UPDATE card SET holder = 'private'"
    message = f"pay waits in bank at `{statement}`; session 7 (last statement `{statement}`)"
    cycle = (description.CycleMember("pay", "bank", statement, ""),)
    abort = description.AbortReason("deadlock", "Deadlock", message, cycle)
    stored = description.encode_description(description.TransactionDescription(abort=abort))
    read = description.decode_description(stored).abort
    assert b"private" in stored and "private" not in repr(read)
    assert read.cycle[0].statement == "UPDATE card SET holder = '***'"
    assert "session 7" in read.message
